//! Generates configurations of HAProxy, and requests for them.
//!
//! Rules and requests draw from the same few paths, names and values, so that most rules match
//! some requests and miss others by a little.

mod excuses;

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::process::Command;

use weir_fixtures::simulated::SeededRng;

use crate::process::binary;
use crate::request::{CLIENTS, TestRequest, hostile_header, hostile_path, hostile_query};
use crate::{Original, REQUESTS, Scenario, Stage, UNTRANSLATABLE, compare_with, pick};

const DIRECTORIES: [&str; 5] = ["/api", "/admin", "/files", "/api/v1", "/v2"];
const FILES: [&str; 7] = ["", "/", "/a", "/a.js", "/admin", "/a/b.php", "/v1/a"];
/// The note for a rule that follows a rewrite.
pub const TESTS_ORIGINAL_REQUEST: &str = "weir tests the request as the client sent it";

const HOSTS: [&str; 4] = ["a.test", "b.test", "www.b.test", "other.example"];
const HEADERS: [&str; 2] = ["X-Mode", "X-Role"];
const NAMES: [&str; 2] = ["role", "debug"];
const VALUES: [&str; 3] = ["admin", "on", "beta"];
const BACKENDS: [&str; 3] = ["a", "b", "c"];
/// The variables for numbers and booleans.
const FLAGS: [&str; 3] = ["txn.flag", "txn.flag", "req.flag"];

/// The password "secret" with SHA-crypt, and the header that presents it.
const PASSWORD_HASH: &str = "$5$rounds=1000$weir$XGXVKZcMeZoWW/EP1.G9oRN6BQIEy39rXBD5Vrv0iD0";
const CREDENTIALS: &str = "Basic YW5uOnNlY3JldA==";

#[test]
#[ignore = "needs haproxy"]
fn imported_haproxy_differs_only_as_reported() {
    let haproxy = Original {
        file_name: "haproxy.cfg",
        generate,
        command,
        excuses: excuses::EXCUSES,
    };
    compare_with(&haproxy, 8);
}

/// Returns a configuration whose rules all see the path that the client sent, as those of weir do.
pub fn without_rewrites(config: &str) -> String {
    let lines = config.split_inclusive('\n');
    lines.filter(|line| !line.contains("-path ")).collect()
}

pub fn command(file: &Path) -> Command {
    let mut command = binary("HAPROXY_BINARY", "/usr/sbin/haproxy");
    command.arg("-db").arg("-f").arg(file);
    command
}

struct ConfigWriter<'a> {
    rng: &'a mut SeededRng,
    directory: &'a Path,
    text: String,
    /// The number of files and ACLs so far, for their names.
    names: usize,
    variables: VariableUse,
}

/// How a configuration uses variables. weir leaves out a rule that keeps nobody out if it cannot
/// tell what its variable holds, and no excuse covers that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VariableUse {
    None,
    /// Any rule tests them, and weir can follow all of them.
    Traceable,
    /// Only rejections test them. They may outlive a request, or hold a header that changes later.
    InRejections,
}

fn generate(rng: &mut SeededRng, stage: &Stage<'_>) -> Scenario {
    let uses = [
        VariableUse::None,
        VariableUse::None,
        VariableUse::Traceable,
        VariableUse::InRejections,
    ];
    let mut writer = ConfigWriter {
        variables: pick(rng, &uses),
        rng,
        directory: stage.directory,
        text: format!(
            "global\n nbthread 1\n maxconn 64\n\
             userlist people\n user ann password {PASSWORD_HASH}\n\
             defaults\n mode http\n timeout connect 60s\n timeout client 60s\n timeout server 60s\n\
             frontend web\n bind {}\n",
            stage.listen
        ),
        names: 0,
    };
    writer.frontend();
    for name in BACKENDS {
        writeln!(writer.text, "backend {name}").unwrap();
        for _ in 0..writer.rng.below(3) {
            writer.request_rule();
        }
        if writer.rng.percent(30) {
            writer.rewrite();
        }
        if writer.rng.percent(10) {
            writer.request_rule();
        }
        if writer.variables == VariableUse::Traceable && writer.rng.percent(20) {
            let test = writer.variable_test();
            writer.line(&format!(
                "http-response set-header X-Var yes if {{ {test} }}"
            ));
        }
        writeln!(writer.text, " server s {}", stage.backends.address(name)).unwrap();
    }
    if writer.variables != VariableUse::None {
        // No request gets here. A variable that nothing sets could come from a script.
        writer.text += "backend spare\n";
        for name in ["txn.flag", "req.flag", "txn.text", "txn.pool"] {
            writer.line(&format!("http-request set-var({name}) int(1)"));
        }
    }
    Scenario {
        config: writer.text,
        requests: (0..REQUESTS).map(|_| request(rng)).collect(),
    }
}

impl ConfigWriter<'_> {
    fn line(&mut self, line: &str) {
        writeln!(self.text, " {line}").unwrap();
    }

    /// Writes a rule that has a condition with a probability of `percent`.
    fn rule(&mut self, action: &str, percent: u64) {
        let condition = if self.rng.percent(percent) {
            self.condition()
        } else {
            String::new()
        };
        self.line(&format!("{action}{condition}"));
    }

    fn frontend(&mut self) {
        if self.rng.percent(15) {
            let trusted = pick(self.rng, &["", " if { src 127.0.1.0/24 }"]);
            self.line(&format!(
                "http-request set-src hdr_ip(x-real-client,-1){trusted}"
            ));
        } else if self.rng.percent(40) {
            self.line("option forwardfor");
        }
        for _ in 0..self.rng.below(5) {
            self.request_rule();
        }
        if self.rng.percent(12) {
            self.rewrite();
        }
        if self.rng.percent(10) {
            let redirect = self.redirect();
            self.rule(&redirect, 100);
        }
        for _ in 0..self.rng.below(4) {
            let backend = pick(self.rng, &BACKENDS);
            self.rule(&format!("use_backend {backend}"), 100);
        }
        if self.rng.percent(15) {
            let (sample, map, entries) = pick(
                self.rng,
                &[
                    (
                        "req.hdr(host),lower",
                        "map",
                        "a.test b\nb.test c\nwww.b.test none\n",
                    ),
                    ("path", "map_beg", "/api b\n/api/v1 c\n"),
                    ("req.hdr(x-role)", "map_str", "admin c\nbeta b\n"),
                ],
            );
            let file = self.file(entries);
            let default = pick(self.rng, &["", ",b"]);
            self.line(&format!("use_backend %[{sample},{map}({file}{default})]"));
        }
        if self.variables == VariableUse::Traceable && self.rng.percent(25) {
            for _ in 0..2 {
                let value = pick(self.rng, &["str(b)", "str(c)", "str(none)"]);
                self.rule(&format!("http-request set-var(txn.pool) {value}"), 80);
            }
            self.line("use_backend %[var(txn.pool)]");
        }
        if self.rng.percent(95) {
            self.line("default_backend a");
        }
    }

    fn request_rule(&mut self) {
        while self.variables != VariableUse::None && self.rng.percent(55) {
            self.variable_rule();
        }
        let header = pick(self.rng, &HEADERS);
        let value = pick(self.rng, &VALUES);
        match self.rng.below(20) {
            0..=5 => {
                let status = pick(self.rng, &["", "", " deny_status 429", " deny_status 404"]);
                self.rule(&format!("http-request deny{status}"), 100);
            }
            6 => self.rule("http-request allow", 100),
            7 => self.rule("http-request return status 200 hdr X-Local yes", 100),
            8..=10 => {
                let redirect = self.redirect();
                self.rule(&format!("http-request {redirect}"), 100);
            }
            11 | 12 if self.variables == VariableUse::Traceable => {
                self.rule("http-request allow", 100);
            }
            11 => self.rule(&format!("http-request set-header {header} {value}"), 50),
            12 => self.rule(&format!("http-request del-header {header}"), 50),
            13 | 14 => {
                let change = pick(
                    self.rng,
                    &[
                        "add-header X-Added one",
                        "set-header X-Client %[src]",
                        "set-header X-Copy %[req.hdr(x-mode)]",
                        "set-header X-Url %[method]:%[url]",
                        "set-header X-Forwarded-Proto https",
                        "set-header X-Forwarded-Host %[req.hdr(host)]",
                        "set-header X-Forwarded-Port %[dst_port]",
                        "del-header X-Forwarded-For",
                    ],
                );
                self.rule(&format!("http-request {change}"), 40);
            }
            15 => {
                let change = pick(
                    self.rng,
                    &[
                        "set-header X-Frame deny",
                        "add-header X-Backend too",
                        "del-header X-Backend",
                    ],
                );
                let condition = pick(self.rng, &["", " if { src 127.0.1.0/24 }", " if METH_GET"]);
                self.line(&format!("http-response {change}{condition}"));
            }
            16 => {
                let test = self.test();
                self.line(&format!(
                    "http-request auth if {{ {test} }} !{{ http_auth(people) }}"
                ));
            }
            _ => self.untranslatable(),
        }
    }

    fn variable_rule(&mut self) {
        let is_traceable = self.variables == VariableUse::Traceable;
        let mut flag = pick(self.rng, &FLAGS);
        let mut keyword = "http-request";
        if !is_traceable && self.rng.percent(30) {
            keyword = "tcp-request content";
        }
        if !is_traceable && self.rng.percent(15) {
            flag = "sess.flag";
        }
        let action = match self.rng.below(10) {
            0..=2 => {
                let value = pick(
                    self.rng,
                    &["bool(true)", "bool(0)", "int(2)", "always_false"],
                );
                format!("set-var({flag}) {value}")
            }
            3..=5 => {
                let values = ["str(admin)", "str(on)", "path", "method", "req.hdr(x-role)"];
                format!("set-var(txn.text) {}", pick(self.rng, &values))
            }
            6 => format!("unset-var({})", pick(self.rng, &[flag, "txn.text"])),
            _ => {
                let test = self.variable_test();
                let scope = if flag == "sess.flag" {
                    flag
                } else {
                    "txn.flag"
                };
                let test = test.replace("txn.flag", scope);
                let other = self.test();
                let not = pick(self.rng, &["", "", "!"]);
                let rest = pick(self.rng, &["", &format!(" !{{ {other} }}")]).to_owned();
                return self.line(&format!("http-request deny if {not}{{ {test} }}{rest}"));
            }
        };
        let test = self.test();
        let condition = pick(self.rng, &["", "if", "if", "unless"]);
        if condition.is_empty() {
            self.line(&format!("{keyword} {action}"));
        } else {
            self.line(&format!("{keyword} {action} {condition} {{ {test} }}"));
        }
    }

    fn variable_test(&mut self) -> String {
        if self.rng.percent(50) {
            let flag = pick(self.rng, &FLAGS);
            let default = pick(self.rng, &["", "", "", ",1"]);
            let test = pick(self.rng, &["found", "bool", "int gt 1", "int 0 2", "str 1"]);
            return format!("var({flag}{default}) -m {test}");
        }
        let tests = ["found", "str admin", "str on GET", "beg /api", "sub a"];
        format!("var(txn.text) -m {}", pick(self.rng, &tests))
    }

    fn untranslatable(&mut self) {
        let test = self.test();
        let rule = match self.rng.below(8) {
            0 => "http-request deny if { req.hdr_cnt(x-mode) gt 1 }".to_owned(),
            1..=3 => format!("http-request deny if {{ {test} }} {{ path_len gt 9 }}"),
            4 | 5 => format!("http-request set-method PUT if {{ {test} }}"),
            _ => {
                format!("http-request redirect location /long if {{ {test} }} {{ url_len gt 12 }}")
            }
        };
        self.line(&format!("{rule} {UNTRANSLATABLE}"));
    }

    fn redirect(&mut self) -> String {
        let target = pick(
            self.rng,
            &[
                "scheme https",
                "location /admin",
                "location https://login.test/?from=x",
                "prefix /new",
                "prefix https://b.test",
                "prefix http://a.test",
                "prefix /new drop-query",
                "prefix / append-slash",
            ],
        );
        format!(
            "redirect {target}{}",
            pick(self.rng, &["", " code 301", " code 308"])
        )
    }

    fn rewrite(&mut self) {
        let old = pick(self.rng, &DIRECTORIES);
        let new = pick(self.rng, &DIRECTORIES);
        let action = match self.rng.below(10) {
            0 | 1 => format!(r"replace-path ^{old}/(.*) /\1"),
            2 => format!(r"replace-path ^{old}/(.*)$ {new}/\1"),
            3 => format!(r"replace-path {old}(/)?(.*) /\2"),
            4 => format!(r"replace-path ^{old}/([^/]*)$ {new}/\1/x"),
            5 => format!("set-path {new}%[path]"),
            6 => format!("set-path {new}/a"),
            7 => format!("set-path %[path,regsub(^{old}/,/)]"),
            8 => format!("set-path %[path,regsub({old},{new})]"),
            _ => r"replace-path ^([^\ :]*)\ /(.*) \1\ /\2".to_owned(),
        };
        self.rule(&format!("http-request {action}"), 30);
    }

    /// Returns a condition with a leading space, and writes the ACLs that it refers to.
    fn condition(&mut self) -> String {
        let is_negated = self.rng.percent(8);
        let mut text = if is_negated { " unless" } else { " if" }.to_owned();
        for term in 0..pick(self.rng, &[1, 1, 2, 2, 3]) {
            if term > 0 && self.rng.percent(30) {
                text += " ||";
            }
            text += if self.rng.percent(if term > 0 { 35 } else { 8 }) {
                " !"
            } else {
                " "
            };
            if self.rng.percent(70) {
                write!(text, "{{ {} }}", self.test()).unwrap();
                continue;
            }
            self.names += 1;
            let name = format!("acl{}", self.names);
            for _ in 0..=self.rng.below(2) {
                let test = self.test();
                self.line(&format!("acl {name} {test}"));
            }
            text += &name;
        }
        text
    }

    fn test(&mut self) -> String {
        if self.variables == VariableUse::Traceable && self.rng.percent(25) {
            return self.variable_test();
        }
        let case = pick(self.rng, &["", "", "", " -i"]);
        let directory = pick(self.rng, &DIRECTORIES);
        let file = pick(self.rng, &FILES);
        let host = pick(self.rng, &HOSTS);
        let header = pick(self.rng, &HEADERS);
        let name = pick(self.rng, &NAMES);
        let value = pick(self.rng, &VALUES);
        let method = pick(self.rng, &["", "", " -m beg", " -m end", " -m sub"]);
        match self.rng.below(30) {
            0..=3 => format!(
                "path_beg{case} {directory}{}",
                pick(self.rng, &["", "/", " /files/"])
            ),
            4 => format!("path{case} {directory}{file}"),
            5 => format!(
                "path_end{case} {}",
                pick(self.rng, &[".js", ".php .js", "/admin"])
            ),
            6 => format!(
                "{}{case} admin",
                pick(self.rng, &["path_sub", "path_dir", "url_dir"])
            ),
            7 => format!(
                "path_reg{case} ^{directory}{}",
                pick(self.rng, &["/[^/]*$", "(/|$)", r"/.*\.js$", "$"])
            ),
            8 => format!(
                "path_beg -f {}",
                self.file(&format!("# paths\n{directory}\n/files/a\n"))
            ),
            9 => format!("url_beg{case} {directory}"),
            10 => format!(
                "{}{case} {value}",
                pick(self.rng, &["url_sub", "url_end", "query -m sub"])
            ),
            11 => format!("url_reg{case} [?&]{name}="),
            12 | 13 => format!("url_param({name}){case}{method} {value}"),
            14 => format!(
                "{} -m found",
                pick(
                    self.rng,
                    &["query", "urlp(debug)", "cook(role)", "hdr(x-mode)"]
                )
            ),
            15..=17 => format!("hdr({header}){case}{method} {value}"),
            18 => format!("req.fhdr({header}){case}{method} {value}"),
            19 => format!(
                "{} ^{value}$",
                pick(
                    self.rng,
                    &["hdr_reg(x-mode)", "urlp_reg(role)", "cook_reg(role)"]
                )
            ),
            20 => format!("req.hdr({header}),lower {value} beta"),
            21 => format!("req.cook({name}){case}{method} {value}"),
            22 | 23 => format!("hdr(host){case} {host}"),
            24 => pick(
                self.rng,
                &[
                    "hdr_end(host) -i .b.test",
                    "hdr_beg(host) www.",
                    "hdr_dom(host) b.test",
                    "hdr_end(host) b.test",
                ],
            )
            .to_owned(),
            25 => format!("base_beg {host}{directory}"),
            26 => format!(
                "method {}",
                pick(self.rng, &["POST", "GET HEAD", "DELETE PUT", "get"])
            ),
            27 => format!(
                "req.hdr_cnt({header}) {}",
                pick(self.rng, &["eq 0", "gt 0"])
            ),
            _ => format!(
                "src {}",
                pick(
                    self.rng,
                    &["127.0.1.0/24", "127.0.0.1 127.0.2.9", "10.0.0.0/8"]
                )
            ),
        }
    }

    /// Creates a file and returns its path.
    fn file(&mut self, content: &str) -> String {
        self.names += 1;
        let path = self.directory.join(format!("list{}", self.names));
        fs::write(&path, content).unwrap();
        path.display().to_string()
    }
}

/// Returns a request that is hostile in at most one way, so that the excuse for one oddity cannot
/// hide the effect of another.
fn request(rng: &mut SeededRng) -> TestRequest {
    let oddity = rng.below(14);
    let mut target = format!("{}{}", pick(rng, &DIRECTORIES), pick(rng, &FILES));
    if rng.percent(10) {
        pick(rng, &["/", "/a.js", "/other/admin"]).clone_into(&mut target);
    }
    if oddity < 3 {
        target = hostile_path(rng, &target);
    }
    let name = pick(rng, &NAMES);
    let value = pick(rng, &VALUES);
    if matches!(oddity, 3 | 4) {
        write!(target, "?{}", hostile_query(rng, name, value)).unwrap();
    } else if rng.percent(30) {
        write!(target, "?{}{name}={value}", pick(rng, &["", "x=1&"])).unwrap();
    }
    let host = match (oddity, pick(rng, &HOSTS)) {
        (5, host) if rng.percent(40) => host.to_ascii_uppercase(),
        (5, host) => format!("{host}{}", pick(rng, &[":8080", ":80", "."])),
        (_, host) => host.to_owned(),
    };
    let mut headers = vec![("Host".to_owned(), host)];
    for (header, hostile) in HEADERS.into_iter().zip([6, 7]) {
        let value = pick(rng, &VALUES);
        if oddity == hostile {
            headers.extend(hostile_header(rng, header, value));
        } else if rng.percent(35) {
            headers.push((header.to_owned(), value.to_owned()));
        }
    }
    if oddity == 8 {
        let cookie = pick(
            rng,
            &[
                "x=1;N=V",
                "x=1, N=V",
                "N = V ;x=1",
                "N=x; N=V",
                "xN=V",
                "N=\"V\"",
                "N=",
                "N",
            ],
        );
        headers.push((
            "Cookie".to_owned(),
            cookie.replace('N', name).replace('V', value),
        ));
    } else if rng.percent(25) {
        headers.push(("Cookie".to_owned(), format!("x=1; {name}={value}")));
    }
    if oddity == 9 {
        let (name, value) = pick(
            rng,
            &[
                ("X-Forwarded-For", "10.0.0.1"),
                ("X-Forwarded-Proto", "https"),
                ("X-Forwarded-Host", "evil.test"),
                ("X-Real-Client", "10.0.0.1"),
                ("X-Real-Client", "10.0.0.1, 127.0.1.7"),
                ("X-Real-Client", "127.0.1.7, 192.0.2.1"),
            ],
        );
        headers.push((name.to_owned(), value.to_owned()));
    }
    if rng.percent(10) {
        headers.push(("Authorization".to_owned(), CREDENTIALS.to_owned()));
    }
    TestRequest {
        client: pick(rng, &CLIENTS),
        method: pick(rng, &["GET", "GET", "GET", "GET", "HEAD", "POST", "DELETE"]),
        target,
        headers,
    }
}
