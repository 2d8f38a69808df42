//! Random Ingresses, served by weir and by the real nginx with the locations that ingress-nginx
//! writes for them.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::probe::{Probe, TestIngress};
use super::*;

const HOSTS: u64 = 60;

const KINDS: [&str; 3] = ["Exact", "Prefix", "ImplementationSpecific"];
const PLAIN_PATHS: [&str; 9] = [
    "/", "/a", "/ab", "/a/b", "/a/b/c/", "/b/", "/B", "/a.b", "/*",
];
const REGEX_PATHS: [&str; 7] = [
    "/(.*)",
    "/a(/|$)(.*)",
    "/a/?(.*)",
    "/(a|b)/b$",
    r"/a\.b",
    "/x|/b/",
    "/[ab]+/(c)",
];
const SNIPPETS: [&str; 6] = [
    "deny all;",
    r"location ~* \.php$ { deny all; }",
    "location ^~ /a { return 410; } location ~ b$ { return 451; }",
    "location = /x { return 302 $scheme://$host/y; } location /ab { deny all; }",
    "rewrite ^/x$ /a/b last;",
    "rewrite ^/B/(.*) https://b.test/$1 permanent;",
];
const TARGETS: &str = "/ /a /a/ /A /ab /ab/x /abc /a/b /a/b/ /a/B /a/bc /a/b/c /a/b/c?q=1 \
    /a/b/c/d /b /b/ /b/b /B /B/x?q=1 /a.b /axb /a.php /a/b/x.PHP /a;x /%61/b /a//b /a/./b /x /y/b/ \
    /* /*/x /ba/c";

struct RandomIngress {
    /// The type, the path and the Service of each.
    paths: Vec<(&'static str, &'static str, String)>,
    is_protected: bool,
    uses_regex: bool,
    rewrite_target: Option<&'static str>,
    snippet: Option<&'static str>,
}

/// A location of nginx.
struct WrittenLocation<'i> {
    is_exact: bool,
    path: String,
    /// `None` for the default backend.
    source: Option<(&'i RandomIngress, &'i str)>,
}

struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        (mixed >> 33) as usize % bound
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }
}

fn random_host(seed: u64) -> Vec<RandomIngress> {
    let mut dice = Dice(seed << 20);
    let mut services = (0..).map(|number| format!("s{number}"));
    let may_use_regex = dice.below(2) == 0;
    let ingresses = (0..2 + dice.below(3)).map(|_| {
        let style = if may_use_regex { dice.below(3) } else { 0 };
        let paths = (0..=dice.below(3)).map(|_| {
            let is_regex = style > 0 && dice.below(2) == 0;
            let path = dice.pick(if is_regex { &REGEX_PATHS } else { &PLAIN_PATHS });
            // With expressions, ingress-nginx hides an exact `/` behind its default backend.
            let kinds = &KINDS[usize::from(path == "/" && may_use_regex)..];
            (dice.pick(kinds), path, services.next().unwrap())
        });
        RandomIngress {
            paths: paths.collect(),
            is_protected: dice.below(3) == 0,
            uses_regex: style == 1,
            rewrite_target: (style == 2).then(|| dice.pick(&["/$1", "/new/$2", "/fixed"])),
            snippet: (dice.below(6) == 0).then(|| dice.pick(&SNIPPETS)),
        }
    });
    ingresses.collect()
}

/// Returns the `server` that ingress-nginx writes. The backend responds with what it gets.
fn nginx_server(host: &str, ingresses: &[RandomIngress], directory: &str) -> String {
    let mut locations: Vec<WrittenLocation<'_>> = Vec::new();
    for ingress in ingresses {
        for (kind, path, service) in &ingress.paths {
            let is_exact = *kind == "Exact";
            let mut earlier = locations.iter();
            if !earlier.any(|other| other.path == *path && other.is_exact == is_exact) {
                locations.push(WrittenLocation {
                    is_exact,
                    path: (*path).to_owned(),
                    source: Some((ingress, service)),
                });
            }
        }
    }
    if !locations
        .iter()
        .any(|other| other.path == "/" && !other.is_exact)
    {
        locations.push(WrittenLocation {
            is_exact: false,
            path: "/".to_owned(),
            source: None,
        });
    }
    locations.sort_by_key(|location| Reverse((location.path.len(), location.path.clone())));
    let is_regex = |location: &WrittenLocation<'_>| {
        let ingress = location.source.map(|(ingress, _)| ingress);
        ingress.is_some_and(|ingress| ingress.uses_regex || ingress.rewrite_target.is_some())
    };
    let has_regexes = locations.iter().any(is_regex);
    let snippet = ingresses.iter().find_map(|ingress| ingress.snippet);
    let mut text = format!(
        "server {{ listen unix:{directory}/front; server_name {host}; {}\n",
        snippet.unwrap_or_default()
    );
    for location in &locations {
        let path = &*location.path;
        let mut written = vec![(location.is_exact, path.to_owned())];
        if !location.is_exact && path != "/" && !is_regex(location) {
            written[0].1 = format!("{}/", path.trim_end_matches('/'));
            if !locations
                .iter()
                .any(|other| other.is_exact && other.path == path)
            {
                written.push((true, path.to_owned()));
            }
        }
        for (is_exact, path) in written {
            let quoted = path.replace('\\', r"\\");
            let head = match (has_regexes, is_exact) {
                (true, _) => format!("~* \"^{quoted}\""),
                (false, true) => format!("= \"{quoted}\""),
                (false, false) => format!("\"{quoted}\""),
            };
            let body = location
                .source
                .map_or("return 404;".to_owned(), |(ingress, service)| {
                    let access = ingress
                        .is_protected
                        .then_some("allow 192.0.2.0/24; deny all;");
                    let target = ingress.rewrite_target;
                    let rewrite =
                        target.map(|with| format!("rewrite \"(?i){quoted}\" {with} break;"));
                    format!(
                        "{} {} proxy_set_header X-Service {service}; \
                     proxy_pass http://unix:{directory}/back;",
                        access.unwrap_or_default(),
                        rewrite.unwrap_or_default()
                    )
                });
            writeln!(text, "location {head} {{ {body} }}").unwrap();
        }
    }
    text + "}\n"
}

fn ingress_manifests(host: &str, ingresses: &[RandomIngress]) -> String {
    let strings = ingresses.iter().enumerate().map(|(number, random)| {
        let mut ingress = TestIngress::new(&format!("a/{host}-{number}"), host);
        for (kind, path, service) in &random.paths {
            ingress = ingress.path(kind, path, service);
        }
        for (name, value) in [
            (
                "allowlist-source-range",
                random.is_protected.then_some("192.0.2.0/24"),
            ),
            ("use-regex", random.uses_regex.then_some("True")),
            ("rewrite-target", random.rewrite_target),
            ("server-snippet", random.snippet),
        ] {
            if let Some(value) = value {
                ingress = ingress.with(name, value);
            }
        }
        ingress.text()
    });
    strings.collect()
}

struct RunningNginx(Child);

impl Drop for RunningNginx {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn start_nginx(directory: &str, servers: &str) -> RunningNginx {
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {directory};"))
        .concat();
    let config = format!(
        "daemon off; master_process off; pid {directory}/pid; events {{}}\n\
         http {{ access_log off; {temporary}\n\
         server {{ listen unix:{directory}/back; return 200 \"$http_x_service $request_uri\"; }}\n\
         {servers} }}"
    );
    let file = format!("{directory}/nginx.conf");
    std::fs::write(&file, config).unwrap();
    let log = format!("{directory}/log");
    let mut command = Command::new("nginx");
    command.args(["-p", directory, "-e", &log, "-c", &file]);
    let mut nginx = RunningNginx(command.stdin(Stdio::null()).spawn().expect("nginx"));
    while UnixStream::connect(Path::new(directory).join("front")).is_err() {
        assert!(nginx.0.try_wait().unwrap().is_none(), "nginx has ended");
        std::thread::sleep(Duration::from_millis(10));
    }
    nginx
}

/// Returns the outcome of a request in the words of [`Probe::ask`].
fn ask_nginx(directory: &str, host: &str, target: &str) -> String {
    let mut stream = UnixStream::connect(Path::new(directory).join("front")).unwrap();
    let request = format!("GET {target} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let location = head
        .lines()
        .find_map(|line| line.strip_prefix("Location: "));
    match (&head[9..12], location) {
        ("200", _) => body.to_owned(),
        (status, Some(location)) => format!("{status} {location}"),
        (status, None) => status.to_owned(),
    }
}

/// After a rewrite, nginx sends the normal form of a path, and weir the spelling of the client.
fn normal(outcome: &str) -> String {
    let decoded = outcome.replace("%61", "a").replace("%3B", ";");
    decoded.replace("/./", "/").replace("//", "/")
}

#[test]
#[ignore = "needs nginx"]
fn paths_match_as_in_nginx() {
    let number = |name: &str| std::env::var(name).ok()?.parse::<u64>().ok();
    let first = number("WEIR_SEED").unwrap_or(0);
    let seeds = first..first + number("WEIR_SEEDS").unwrap_or(HOSTS);
    let hosts: Vec<_> = seeds
        .map(|seed| (format!("seed{seed}.test"), random_host(seed)))
        .collect();
    let folder = tempfile::tempdir().unwrap();
    let directory = folder.path().to_str().unwrap();
    let servers = hosts
        .iter()
        .map(|(host, own)| nginx_server(host, own, directory));
    let _nginx = start_nginx(directory, &servers.collect::<String>());

    let mut cluster = TestCluster::new("");
    let services =
        (0..12).map(|n| format!("Service a/s{n}: {{spec: {{ports: [{{port: 80}}]}}}}\n"));
    let ingresses = hosts.iter().map(|(host, own)| ingress_manifests(host, own));
    cluster.apply(&services.chain(ingresses).collect::<String>());
    let probe = Probe::for_cluster(&cluster);
    let is_reported = |host: &str| {
        let mut warnings = cluster.warnings.iter();
        warnings.any(|warning| warning.contains(&format!("{host} respond with 500")))
    };

    let mut differences = Vec::new();
    for (host, ingresses) in &hosts {
        for target in TARGETS.split(' ') {
            let old = ask_nginx(directory, host, target);
            let new = probe.ask(&format!("http://{host}{target}"));
            let mut protected = ingresses.iter().filter(|ingress| ingress.is_protected);
            let is_widened = protected.any(|ingress| {
                let mut paths = ingress.paths.iter();
                paths.any(|(kind, path, _)| *kind == KINDS[2] && target.starts_with(path))
            });
            let is_closed = new == "403" && is_widened || new == "500" && is_reported(host);
            if normal(&old) != normal(&new) && !is_closed {
                let server = nginx_server(host, ingresses, "");
                differences.push(format!("{target}: nginx {old}, weir {new}\n{server}"));
                break;
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
