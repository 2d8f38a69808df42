//! Writes the configuration of the nginx behind weir.
//!
//! It is the old one without the servers that weir has taken over, and without listening, TLS and
//! access logs. Variables that describe the connection are replaced by the headers that weir sends.

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;

use weir_nginx::{WordPiece, pieces};

use super::delegate::DelegateEndpoint;
use super::descendants;
use super::parse::{SCRIPT, UNREAD_INCLUDE};
use crate::directive::OldDirective;
use crate::files::{self, ConfigDirectory};
use crate::report::{DirectiveId, is_among};

/// A server that has a copy.
pub(super) struct CopiedServer<'a> {
    pub(super) block: &'a OldDirective,
    pub(super) endpoint: DelegateEndpoint,
    /// Locations whose content is left out.
    pub(super) unreachable: HashSet<DirectiveId>,
}

pub(super) struct ConfigCopy<'a> {
    directory: &'a ConfigDirectory,
    text: String,
    written: HashSet<DirectiveId>,
}

const HEAD: &str = "\
# Written by weir import: the nginx that serves files and scripts behind weir.
# Each server applies its old rules to the requests that weir passes on. The tokens keep other local
# processes from posing as weir, so do not let other users read this file.
";

const TRUST: &str = "\
    # weir describes the client in headers.
    set_real_ip_from 127.0.0.1;
    real_ip_header Weir-Client;
    absolute_redirect off;
    access_log off;
";

/// The directives of the main context that the copy keeps.
const MAIN: &str = "user worker_processes worker_rlimit_nofile load_module env pcre_jit \
                    thread_pool error_log include";

/// The directives whose task weir has taken over.
const LEFT_OUT: &str = "listen ssl ssl_* http2* http3* quic_* set_real_ip_from real_ip_* \
                        access_log log_format open_log_file_cache keepalive_timeout \
                        absolute_redirect *_in_redirect";

/// Blocks and zones that are copied only if something refers to them.
const DEFINITIONS: &str = "upstream map geo split_clients limit_req_zone limit_conn_zone";

/// Directives whose path is relative to the directory of the main file.
const RELATIVE_PATHS: &str = "auth_basic_user_file *_ssl_certificate *_ssl_certificate_key \
                              *_ssl_trusted_certificate *_ssl_crl *_ssl_password_file";

/// Variables that describe the connection, and their replacements.
const REPLACED: [(&str, &str); 6] = [
    ("scheme", "http_weir_scheme"),
    ("https", "weir_https"),
    ("server_port", "http_weir_port"),
    ("proxy_protocol_addr", "remote_addr"),
    ("ssl_client_s_dn", "http_weir_subject"),
    ("ssl_client_verify", "weir_verify"),
];

const MAPS: [(&str, &str); 2] = [
    ("weir_https", "$http_weir_scheme $weir_https { https on; }"),
    (
        "weir_verify",
        "$http_weir_subject $weir_verify { \"\" NONE; default SUCCESS; }",
    ),
];

/// For each protocol of backends: the directive that sets a header, and its name for the token.
const TOKEN_HEADERS: [(&str, &str, &str); 5] = [
    ("proxy", "proxy_set_header", "Weir-Token"),
    ("grpc", "grpc_set_header", "Weir-Token"),
    ("fastcgi", "fastcgi_param", "HTTP_WEIR_TOKEN"),
    ("uwsgi", "uwsgi_param", "HTTP_WEIR_TOKEN"),
    ("scgi", "scgi_param", "HTTP_WEIR_TOKEN"),
];

/// Variables that identify a client or its way to the server, and that the copy cannot know.
const IDENTITIES: &str = "ssl_* realip_remote_addr server_addr proxy_protocol_*";

impl<'a> ConfigCopy<'a> {
    /// `main` is `None` if the import has only a file that `http` includes.
    pub(super) fn new(
        directory: &'a ConfigDirectory,
        main: Option<&[OldDirective]>,
        http: &[OldDirective],
        servers: &[CopiedServer<'_>],
    ) -> ConfigCopy<'a> {
        let mut copy = ConfigCopy {
            directory,
            text: String::new(),
            written: HashSet::new(),
        };
        let settings = http.iter().filter(|directive| {
            directive.name() != "server" && !is_among(directive.name(), DEFINITIONS)
        });
        let blocks = servers.iter().flat_map(|server| {
            let directives = server.block.block.iter();
            directives.filter(|directive| !server.unreachable.contains(&directive.id))
        });
        let users: Vec<&OldDirective> = settings.clone().chain(blocks).collect();
        for directive in settings.chain(used_definitions(http, &users)) {
            copy.directive(directive, 1);
        }
        for server in servers {
            copy.server(server);
        }
        let body = std::mem::replace(&mut copy.text, format!("{HEAD}\n"));
        copy.main_context(main);
        copy.text += &format!("\nhttp {{\n    {TRUST}");
        for (_, map) in MAPS.iter().filter(|(name, _)| body.contains(name)) {
            let _ = writeln!(copy.text, "    map {map}");
        }
        for (protocol, directive, name) in TOKEN_HEADERS {
            if body.contains(&format!("{protocol}_pass ")) {
                let _ = writeln!(copy.text, "    {directive} {name} \"\";");
            }
        }
        if main.is_none() && !body.contains("mime.types") {
            copy.text += "    include /etc/nginx/mime.types;\n";
        }
        let _ = writeln!(copy.text, "\n{}\n}}", body.trim_matches('\n'));
        copy
    }

    pub(super) fn has(&self, id: DirectiveId) -> bool {
        self.written.contains(&id)
    }

    pub(super) fn into_text(self) -> String {
        self.text
    }

    fn main_context(&mut self, main: Option<&[OldDirective]>) {
        let Some(main) = main else {
            // The user decides which files and FastCGI sockets nginx may open.
            let system = files::read("/etc/nginx/nginx.conf".as_ref()).unwrap_or_default();
            let mut lines = system.lines().map(str::trim);
            let user = lines.find(|line| line.starts_with("user ") && line.ends_with(';'));
            let _ = writeln!(
                self.text,
                "{}\nevents {{}}",
                user.unwrap_or("# user www-data;")
            );
            return;
        };
        for directive in main {
            if is_among(directive.name(), MAIN) || directive.name() == "events" {
                self.directive(directive, 0);
            }
        }
        if main.iter().all(|directive| directive.name() != "events") {
            self.text += "events {}\n";
        }
    }

    fn server(&mut self, server: &CopiedServer<'_>) {
        let DelegateEndpoint { address, token } = &server.endpoint;
        let _ = writeln!(
            self.text,
            "\n    server {{\n        listen {address};\n        \
             if ($http_weir_token != {token}) {{ return 444; }}"
        );
        // If a unix socket is added to the listener, its clients are "unix:". nginx cannot read
        // that, and would take the client for 127.0.0.1.
        if unix_socket(server.block).is_none() {
            self.text += "        if ($http_weir_client = unix:) { return 403; }\n";
        }
        for directive in &server.block.block {
            if server.unreachable.contains(&directive.id) {
                let words = self.words(directive);
                let _ = writeln!(
                    self.text,
                    "        {words} {{ return 404; }}  # now in weir"
                );
            } else {
                self.directive(directive, 2);
            }
        }
        self.hide_token(&server.block.block, 2);
        self.text += "    }\n";
    }

    /// Keeps the token from backends and scripts, whose debug pages show the headers of a request.
    /// A block that sets any header inherits none, so it needs a line of its own.
    fn hide_token(&mut self, block: &[OldDirective], depth: usize) {
        let indent = "    ".repeat(depth);
        for (protocol, directive, name) in TOKEN_HEADERS {
            let sets_headers = block.iter().any(|other| {
                other.name() == directive || unread_parameters(other) == Some(protocol)
            });
            if sets_headers {
                let _ = writeln!(self.text, "{indent}{directive} {name} \"\";");
            }
        }
    }

    fn directive(&mut self, directive: &OldDirective, depth: usize) {
        if is_among(directive.name(), LEFT_OUT) {
            return;
        }
        self.entry(directive, depth);
        // The file could not be read, so its variables could not be replaced.
        if let Some(protocol) = unread_parameters(directive) {
            let indent = "    ".repeat(depth);
            for parameter in [
                "REQUEST_SCHEME $http_weir_scheme",
                "HTTPS $weir_https if_not_empty",
                "SERVER_PORT $http_weir_port",
            ] {
                let _ = writeln!(self.text, "{indent}{protocol}_param {parameter};");
            }
        }
    }

    /// Writes a directive, or a line of a block of data such as `map`.
    fn entry(&mut self, directive: &OldDirective, depth: usize) {
        self.written.insert(directive.id);
        let indent = "    ".repeat(depth);
        let words = self.words(directive);
        let is_block = matches!(
            directive.name(),
            "events" | "location" | "if" | "limit_except" | "types" | "map" | "geo"
        );
        let _ = match &directive.block[..] {
            [] if is_block => writeln!(self.text, "{indent}{words} {{}}"),
            [] => writeln!(self.text, "{indent}{words};"),
            [script] if script.name() == SCRIPT => {
                writeln!(self.text, "{indent}{words} {{{}}}", script.word(1))
            }
            block => {
                let _ = writeln!(self.text, "{indent}{words} {{");
                for inner in block {
                    if matches!(directive.name(), "location" | "if" | "limit_except") {
                        self.directive(inner, depth + 1);
                    } else {
                        self.entry(inner, depth + 1);
                    }
                }
                if directive.name() == "location" {
                    self.hide_token(block, depth + 1);
                }
                writeln!(self.text, "{indent}}}")
            }
        };
    }

    fn words(&self, directive: &OldDirective) -> String {
        let mut words = directive.words.clone();
        if directive.name() == UNREAD_INCLUDE {
            // nginx then does not start without the file, which may have access rules.
            "include".clone_into(&mut words[0]);
        }
        if let [name, path] = &mut words[..]
            && is_among(name, RELATIVE_PATHS)
            && !path.starts_with('$')
        {
            *path = self.directory.find(path).display().to_string();
        }
        let words = words.iter().map(|word| quote(&replace_variables(word)));
        words.collect::<Vec<_>>().join(" ")
    }
}

/// Returns the `listen` of a server that has a unix socket.
pub(super) fn unix_socket(server: &OldDirective) -> Option<&OldDirective> {
    let mut listens = server.children("listen");
    listens.find(|listen| listen.word(1).starts_with("unix:"))
}

/// Returns the protocol of an `include` that stands for a file such as `fastcgi_params`.
fn unread_parameters(directive: &OldDirective) -> Option<&'static str> {
    let mut protocols = ["fastcgi", "uwsgi", "scgi"].into_iter();
    protocols.find(|protocol| directive.name() == "include" && directive.word(1).contains(protocol))
}

/// Returns an `if` or a map of a server that tests an identity which the copy cannot know.
pub(super) fn test_of_identity<'a>(
    server: &'a OldDirective,
    http: &'a [OldDirective],
) -> Option<&'a OldDirective> {
    let mut directives = descendants(&server.block);
    directives.extend(used_definitions(http, &[server]));
    directives.into_iter().find(|directive| {
        matches!(directive.name(), "if" | "map" | "geo" | "set")
            && lacks_variable(directive, IDENTITIES)
    })
}

/// Returns true if a directive uses one of `names`, and the copy has no replacement for it.
pub(super) fn lacks_variable(directive: &OldDirective, names: &str) -> bool {
    let mut all = directive.rest(1).iter().flat_map(|word| pieces(word));
    all.any(|piece| {
        matches!(piece, WordPiece::Variable(name, _) if is_among(name, names)
            && name != "ssl_early_data"
            && replacement(name).is_none())
    })
}

/// Returns the definitions that `users` refer to, directly or through other definitions.
pub(super) fn used_definitions<'a>(
    http: &'a [OldDirective],
    users: &[&'a OldDirective],
) -> Vec<&'a OldDirective> {
    let mut unused = HashMap::new();
    for directive in http {
        let name = match directive.name() {
            "upstream" => Some(directive.word(1)),
            "map" | "geo" | "split_clients" => directive.words.last().map(String::as_str),
            "limit_req_zone" | "limit_conn_zone" => directive.parameter("zone"),
            _ => None,
        };
        if let Some(name) = name.and_then(|name| name.split(':').next()) {
            unused.insert(name.trim_start_matches('$').to_lowercase(), directive);
        }
    }
    let mut used = Vec::new();
    let mut pending = users.to_vec();
    while let Some(user) = pending.pop() {
        pending.extend(&user.block);
        let known = used.len();
        if user.name().ends_with("_pass") && user.word(1).contains('$') {
            let upstreams = unused.extract_if(|_, definition| definition.name() == "upstream");
            used.extend(upstreams.map(|(_, definition)| definition));
        }
        for word in &user.words {
            let word = word.to_lowercase();
            let hosts = word.split(|c: char| !c.is_alphanumeric() && !"_-.".contains(c));
            let variables = word.split(|c: char| !c.is_alphanumeric() && c != '_');
            used.extend(
                hosts
                    .chain(variables)
                    .filter_map(|name| unused.remove(name)),
            );
        }
        pending.extend(&used[known..]);
    }
    used.sort_by_key(|definition| definition.id);
    used
}

fn replacement(variable: &str) -> Option<&'static str> {
    let mut pairs = REPLACED.iter();
    let pair = pairs.find(|(old, _)| old.eq_ignore_ascii_case(variable));
    pair.map(|(_, new)| *new)
}

fn replace_variables(word: &str) -> String {
    let parts = pieces(word).into_iter().map(|piece| match piece {
        WordPiece::Text(text) => text.to_owned(),
        WordPiece::Variable(name, written) => match replacement(name) {
            Some(new) => written.replace(name, new),
            None => written.to_owned(),
        },
    });
    parts.collect()
}

/// Returns a word in the form that nginx reads back as the same word.
fn quote(word: &str) -> String {
    let mut text = String::new();
    let mut chars = word.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '\\' if chars
                .peek()
                .is_none_or(|next| "\"'\\trn\n\r\t".contains(*next)) =>
            {
                text += r"\\";
            }
            '"' => text += "\\\"",
            '\n' => text += r"\n",
            '\r' => text += r"\r",
            '\t' => text += r"\t",
            _ => text.push(c),
        }
    }
    if word.is_empty() || word.contains(|c: char| c.is_whitespace() || ";{}#'\"".contains(c)) {
        format!("\"{text}\"")
    } else {
        text
    }
}
