//! Writes a random nginx.conf that nginx accepts.

use std::fmt::Write as _;
use std::fs;

use weir_fixtures::simulated::SeededRng;

use super::{DIRECTORIES, FILES, NAMES, PASSWORD_LINE, VALUES};
use crate::backends::AUTH;
use crate::{Stage, UNTRANSLATABLE, pick};

struct NginxWriter<'a> {
    rng: &'a mut SeededRng,
    stage: &'a Stage<'a>,
    text: String,
    /// Whether locations may serve files, so that the import keeps an nginx behind weir.
    has_files: bool,
}

/// What a location matches.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Matcher {
    Literal,
    Regex,
    RegexWithGroup,
}

const MAPS: &str = r#"
map $http_x_mode $mode { default 0; admin 1; "~^be" 1; "" 0; }
map $arg_role $role { default 0; On 1; "~*^ad.*n$" 1; "~^$" 1; }
map $uri $special { default 0; /admin/a 1; "~\.js$" 1; }
map $host $inner { hostnames; default 0; .b.test 1; www.b.test 0; api1.* 1; }
map $request_method $writes { default 1; GET 0; head 0; }
map $http_x_forwarded_proto $proto { default $http_x_forwarded_proto; "" $scheme; }
map $http_x_role $pool { default one; beta two; }
map $request_uri $moved { /v2/a /api/a; /files/a?role=on https://b.test/; }
map $office $realm { default closed; 1 off; }
geo $office { default 0; 127.0.0.0/16 1; 127.0.2.0/24 0; 10.0.0.0/8 1; }
"#;

/// Both kinds of authentication, each with a header that tells the backend who the user is.
const AUTHENTICATIONS: [&str; 2] = [
    "auth_basic a; auth_basic_user_file users; proxy_set_header X-User $remote_user;",
    "auth_request /verify; error_page 401 = @login;\n\
     auth_request_set $user $upstream_http_x_auth_user; proxy_set_header X-User $user;",
];

pub fn write(rng: &mut SeededRng, stage: &Stage<'_>) -> String {
    let root = stage.directory.display();
    fs::write(stage.directory.join("users"), PASSWORD_LINE).unwrap();
    for file in [
        "index.html",
        "files/a",
        "files/a.js",
        "admin/a.js",
        "api/a.js",
        ".git/a",
    ] {
        let path = stage.directory.join("www").join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "file").unwrap();
    }
    let mut writer = NginxWriter {
        has_files: rng.percent(25),
        rng,
        stage,
        text: "error_log stderr crit;\nevents {}\nhttp {\naccess_log off;\n".to_owned(),
    };
    for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        writer.line(&format!("{kind}_temp_path {root}/{kind};"));
    }
    writer.text += MAPS;
    for (name, backend) in [("one", "a"), ("two", "b")] {
        let address = stage.backends.address(backend);
        writer.line(&format!("upstream {name} {{ server {address}; }}"));
    }
    writer.maybe(10, "underscores_in_headers on;");
    if writer.rng.percent(25) {
        writer.real_ip();
    }
    writer.settings(15);
    let names = [
        "a.test",
        ".b.test",
        "www.b.test api1.*",
        r"~^api\d\. *.test",
    ];
    let count = pick(writer.rng, &[1, 1, 2, 4]);
    let default = writer.rng.below(6);
    for (index, names) in (0..count).zip(names) {
        writer.server(names, index == default);
    }
    writer.text + "}\n"
}

impl NginxWriter<'_> {
    fn line(&mut self, text: &str) {
        writeln!(self.text, "{text}").unwrap();
    }

    fn maybe(&mut self, percent: u64, text: &str) {
        if self.rng.percent(percent) {
            self.line(text);
        }
    }

    /// Writes one of `choices`, with random words in place of DIR, NEW, NAME, VALUE and BACKEND.
    fn one_of(&mut self, choices: &[&str]) {
        let text = self.filled(choices);
        self.line(&text);
    }

    fn filled(&mut self, choices: &[&str]) -> String {
        let backend = self
            .stage
            .backends
            .address(pick(self.rng, &["a", "b", "c"]));
        pick(self.rng, choices)
            .replace("DIR", pick(self.rng, &DIRECTORIES))
            .replace("NEW", pick(self.rng, &DIRECTORIES))
            .replace("NAME", pick(self.rng, &NAMES))
            .replace("VALUE", pick(self.rng, &VALUES))
            .replace("BACKEND", &backend.to_string())
            .replace("ROOT", &self.stage.directory.display().to_string())
    }

    fn real_ip(&mut self) {
        self.one_of(&[
            "set_real_ip_from 0.0.0.0/0;",
            "set_real_ip_from 127.0.0.0/8;",
            "set_real_ip_from 127.0.0.1; set_real_ip_from 127.0.2.0/24;",
        ]);
        self.maybe(80, "real_ip_header X-Forwarded-For;");
        self.maybe(40, "real_ip_recursive on;");
    }

    fn server(&mut self, names: &str, is_default: bool) {
        let flag = if is_default { " default_server" } else { "" };
        let listen = self.stage.listen;
        self.line(&format!(
            "server {{ listen {listen}{flag}; server_name {names};"
        ));
        self.line("set $flag \"\"; valid_referers none blocked a.test *.b.test;");
        if self.has_files && self.rng.percent(50) {
            self.one_of(&["root ROOT/www;"]);
        }
        self.settings(20);
        for _ in 0..self.rng.below(3) {
            self.step(false);
        }
        let mut taken = Vec::new();
        if self.rng.percent(85) {
            self.location("/", Matcher::Literal);
        }
        for _ in 0..self.rng.below(6) {
            let (head, matcher) = self.head();
            let identity = head.trim_start_matches("^~ ").to_owned();
            if !taken.contains(&identity) {
                taken.push(identity);
                self.location(&head, matcher);
            }
        }
        if self.rng.percent(15) {
            self.line("location /files/a {");
            self.one_of(&AUTHENTICATIONS);
            self.one_of(&[
                "try_files /dev/null @app; }",
                "error_page 418 = @app; return 418; }",
            ]);
        }
        let service = self.stage.backends.address(AUTH);
        self.line(&format!(
            "location = /verify {{ internal; proxy_pass http://{service}/check;\n\
             proxy_pass_request_body off; proxy_set_header X-Original-URI $request_uri;\n\
             auth_request_set $user \"\"; }}"
        ));
        self.one_of(&[
            "location @login { return 302 https://a.test/?rd=$scheme://$http_host$request_uri; }",
            "location @login { return 302 /login; }",
        ]);
        self.one_of(&[
            "location @app { proxy_pass http://BACKEND; }",
            "location @app { proxy_set_header X-User $user; proxy_pass http://BACKEND; }",
            "location @app { allow 127.0.1.0/24; deny all; proxy_pass http://two; }",
        ]);
        self.line("}");
    }

    fn head(&mut self) -> (String, Matcher) {
        let directory = pick(self.rng, &DIRECTORIES);
        let file = pick(self.rng, &FILES);
        let regexes = [
            r"~ \.php$".to_owned(),
            r"~* \.(?:js|css)$".to_owned(),
            r"~ /\.(?!well-known)".to_owned(),
            format!("~ ^{directory}$"),
            format!("~* ^{directory}/"),
            format!("~ ^{directory}/[^/]+$"),
            format!("~ ^{directory}/(?!v1)"),
        ];
        match self.rng.below(10) {
            0 => (format!("= {directory}{file}"), Matcher::Literal),
            1 => (format!("^~ {directory}/"), Matcher::Literal),
            2 | 3 => (directory.to_owned(), Matcher::Literal),
            4..=6 => (format!("{directory}/"), Matcher::Literal),
            7 => (format!("~ ^{directory}/(.*)$"), Matcher::RegexWithGroup),
            _ => (pick(self.rng, &regexes.each_ref()).clone(), Matcher::Regex),
        }
    }

    fn location(&mut self, head: &str, matcher: Matcher) {
        self.line(&format!("location {head} {{"));
        self.settings(25);
        for _ in 0..pick(self.rng, &[0, 0, 0, 1, 1, 2, 3]) {
            self.step(true);
        }
        if self.rng.percent(8) {
            self.one_of(&[
                "limit_except GET { deny all; }",
                "limit_except GET POST { allow 127.0.1.5; deny all; }",
                "limit_except POST { proxy_pass http://BACKEND; }",
            ]);
        }
        // Other internal locations make the import keep nginx for downloads.
        if head.starts_with('=') || self.has_files && head != "/" {
            self.maybe(10, "internal;");
        }
        self.content(matcher);
        let path = head.trim_start_matches("^~ ");
        if path.ends_with('/') && path.starts_with('/') && path.len() < 9 && self.rng.percent(20) {
            match self.rng.below(4) {
                0 => self.location(r"~ \.(?:js|php)$", Matcher::Regex),
                1 => self.location(&format!("^~ {path}a/"), Matcher::Literal),
                2 => self.location(&format!("= {path}a.js"), Matcher::Literal),
                _ => self.location(&format!("{path}a"), Matcher::Literal),
            }
        }
        self.line("}");
    }

    fn content(&mut self, matcher: Matcher) {
        if self.has_files && self.rng.percent(40) {
            self.line("add_header X-Client \"$remote_addr $scheme $server_port\" always;");
            return self.one_of(&[
                "root ROOT/www;",
                "root ROOT/www; try_files $uri /index.html;",
                "root ROOT/www; try_files $uri $uri/ =404;",
                "root ROOT/www; try_files $uri @app;",
                "root ROOT/www; try_files $uri NEW/a;",
                "root ROOT/www; if (!-f $request_filename) { proxy_pass http://BACKEND; }",
            ]);
        }
        match (self.rng.below(10), matcher) {
            (0, _) => self.one_of(&[
                "deny all;",
                "return 204;",
                "return 410;",
                "return 301 https://$host$request_uri;",
                "return 302 NEW/;",
                "try_files /dev/null @app;",
                "error_page 418 = @app; return 418;",
            ]),
            (1, _) => self.one_of(&[
                "proxy_pass http://$pool;",
                "proxy_pass http://one$request_uri;",
                "proxy_pass http://oneNEW$request_uri;",
                "proxy_pass http://twoNEW$uri$is_args$args;",
            ]),
            (2..=4, Matcher::Literal) => self.one_of(&[
                "proxy_pass http://BACKEND/;",
                "proxy_pass http://BACKENDNEW/;",
                "proxy_pass http://oneNEW;",
            ]),
            (2..=5, Matcher::RegexWithGroup) => self.one_of(&[
                "proxy_pass http://oneNEW/$1$is_args$args;",
                "proxy_pass http://two/$1;",
                "return 301 NEW/$1;",
            ]),
            _ => self.one_of(&["proxy_pass http://BACKEND;", "proxy_pass http://one;"]),
        }
    }

    /// Writes directives that inner blocks inherit.
    fn settings(&mut self, percent: u64) {
        if self.rng.percent(percent) {
            self.one_of(&[
                "allow 127.0.1.0/24; allow 10.0.0.0/8; deny all;",
                "deny 127.0.2.9;",
                "deny 10.0.0.1; allow 10.0.0.0/8; allow 127.0.0.1; deny all;",
                "allow 127.0.2.9; deny 127.0.0.0/16;",
                "allow all;",
                "auth_basic closed; auth_basic_user_file ROOT/users;",
                "auth_basic $realm; auth_basic_user_file ROOT/users;",
                "auth_basic off; auth_request off;",
                "satisfy any; allow 127.0.1.5; deny all; auth_basic a; auth_basic_user_file users;",
                AUTHENTICATIONS[0],
                "auth_request /verify;",
                AUTHENTICATIONS[1],
            ]);
        }
        if self.rng.percent(2 * percent) {
            self.one_of(&[
                "proxy_set_header Host $host; proxy_set_header X-Real-IP $remote_addr;",
                "proxy_set_header Host $http_host; proxy_set_header X-Forwarded-Proto $scheme;",
                "proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;",
                "proxy_set_header X-Forwarded-For $remote_addr; proxy_set_header X-Host $host;",
                "proxy_set_header X-Forwarded-Proto $proto; proxy_set_header X-Proto $proto;",
                "proxy_set_header X-Mode \"\"; proxy_set_header X-Copy $http_x_mode;",
                "proxy_set_header X-Mode fixed; proxy_set_header X-Flag $mode;",
                "proxy_set_header X-Url \"$request_method $request_uri\";",
                "add_header X-Note VALUE;",
                "add_header X-Note $office always;",
                "proxy_hide_header X-Backend;",
            ]);
        }
    }

    /// Writes a directive of the rewrite module.
    fn step(&mut self, is_in_location: bool) {
        if !self.has_files && self.rng.percent(8) {
            let rule = self.filled(&[
                "if ($time_iso8601 ~ ^19) { return 403; }",
                r"if ($http_x_role ~ ^(.)\1) { return 403; }",
                "if ($connection_requests = 9) { return 302 /; }",
            ]);
            return self.line(&format!("{rule} {UNTRANSLATABLE}"));
        }
        let rewrites = [
            "rewrite ^DIR/(.*)$ NEW/$1 last;",
            "rewrite ^DIR/(.*) /$1 break;",
            "rewrite ^DIR/(.*)$ NEW/$1;",
            "rewrite ^DIR/a$ NEW/a.js;",
            "rewrite ^DIR/([^/]+)$ NEW/a?NAME=$1 break;",
            "rewrite ^DIR/(.*)$ NEW/$1? break;",
            "rewrite ^DIR/(.*)$ NEW/$1 permanent;",
            "rewrite ^DIR/a https://b.test/a? redirect;",
            r"rewrite \.php$ /a.js last;",
        ];
        if self.rng.percent(30) {
            return self.one_of(&rewrites);
        }
        let condition = self.condition();
        let body = match self.rng.below(10) {
            0 => self.filled(&rewrites),
            1 | 2 => "set $flag \"${flag}1\";".to_owned(),
            3 | 4 if is_in_location => self.filled(&[
                "add_header X-Branch VALUE;",
                "proxy_pass http://BACKEND;",
                "add_header X-Branch VALUE; return 204;",
                "break;",
            ]),
            _ => self.filled(&[
                "return 403;",
                "return 403;",
                "return 444;",
                "return 301 https://a.test$request_uri;",
                "return 302 $scheme://b.testNEW$uri$is_args$args;",
            ]),
        };
        self.line(&format!("if ({condition}) {{ {body} }}"));
        self.maybe(3, "if ($moved) { return 301 $moved; }");
    }

    fn condition(&mut self) -> String {
        self.filled(&[
            "$arg_NAME",
            "$arg_NAME = VALUE",
            "$arg_NAME != VALUE",
            "$arg_NAME = \"\"",
            "$arg_NAME ~* ^ad.*n$",
            "$args ~ NAME=VALUE",
            "$query_string ~* \"(\\<|%3c|role).*on\"",
            "$args",
            "$is_args = \"?\"",
            "$request_uri ~ ^DIR/a$",
            "$request_uri ~* \"//|%2f\"",
            "$request_uri = DIR/",
            "$uri ~ ^DIR/.$",
            "$uri = DIR/a",
            "$uri !~ \\.js$",
            "$http_x_mode",
            "$http_x_mode = VALUE",
            "$http_x_role != VALUE",
            "$http_x_role ~* ^(admin|on)$",
            "$http_x_forwarded_proto = https",
            "$cookie_role",
            "$cookie_role = VALUE",
            "$cookie_role !~ ^(on|beta)$",
            "$host = a.test",
            "$host != a.test",
            "$host ~ ^www\\.",
            "$host !~* ^(a|b)\\.test$",
            "$host ~ \\d$|^other",
            "$http_host = a.test",
            "$request_method = POST",
            "$request_method !~ ^(GET|HEAD|POST)$",
            "$remote_addr = 127.0.1.5",
            "$remote_addr !~ ^127\\.0\\.2\\.",
            "$scheme = https",
            "$https",
            "$invalid_referer",
            "$flag = 1",
            "$flag ~ 11",
            "$mode",
            "$role",
            "$special",
            "$inner",
            "$writes",
            "$office = 0",
        ])
    }
}
