//! Replays of access logs.

use std::fs;
use std::sync::Arc;

use weir_tls::{Certificate, CertificateSet, CertificateSource, TlsFiles};

use super::{Case, haproxy};
use crate::log::LogReader;
use crate::replay::replay;

const SERVERS: &str = "server { server_name a.test; access_log /var/log/a.log;
        location / { proxy_pass http://10.0.0.1:80; }
        location /files/ { return 404; }
        location /admin { deny all; } }
    server { server_name b.test; return 301 http://a.test$request_uri; }";

fn replayed(case: &Case, name: &str, lines: &[String]) -> Result<(String, bool), String> {
    let path = case.directory.path().join(name);
    fs::write(&path, lines.join("\n")).unwrap();
    let (config, hints) = (
        case.imported.config.as_ref().unwrap(),
        &case.imported.log_hints,
    );
    replay(
        config,
        TlsFiles::default(),
        hints,
        &LogReader::new(&path, None, hints, config),
    )
}

fn combined(request: &str, status: u16) -> String {
    format!(
        r#"10.0.0.7 - - [01/Jan/2026:00:00:00 +0000] "{request} HTTP/1.1" {status} 1 "-" "a b""#
    )
}

#[test]
fn combined_log_has_the_host_of_its_server_and_differences_are_counted() {
    let lines = [
        combined("GET /", 200),
        combined("GET /files/a?token=1", 200),
        combined("GET /files/b", 200),
        combined("GET /admin", 403),
        combined("POST /login", 302),
        combined("\\x16\\x03", 400),
    ];
    let (text, is_same) = replayed(&Case::of(SERVERS), "a.log.1", &lines).unwrap();
    assert!(!is_same);
    for part in [
        "2  got 200; weir responds with 404 (site a.test, route 1)",
        "line 2: GET a.test/files/a\n",
        "1  got 302; weir sends it to group 10.0.0.1-80",
        "Not in the log",
        "5 requests: 2 the same, 2 different, 1 uncertain; 1 lines without a request",
    ] {
        assert!(text.contains(part), "{part}\n{text}");
    }
}

#[test]
fn log_without_a_known_host_is_rejected_unless_its_lines_have_one() {
    let case = Case::of(SERVERS);
    let rejection = replayed(&case, "other.log", &[combined("GET /", 200)]).unwrap_err();
    assert!(
        rejection.contains("other.log:1: the line has no host"),
        "{rejection}"
    );
    let lines = [format!("b.test:80 {}", combined("GET /", 301))];
    assert!(replayed(&case, "other.log", &lines).unwrap().1);
    assert!(replayed(&case, "a.log", &["\u{1f}\u{8b}".to_owned()]).is_err());
}

#[test]
fn json_log_compares_the_address_of_the_upstream() {
    let line = |upstream: &str| {
        let request = r#""host":"a.test","request":"GET / HTTP/1.1","status":"200""#;
        [format!(r#"{{{request},"upstream_addr":"{upstream}"}}"#)]
    };
    let case = Case::of(SERVERS);
    assert!(replayed(&case, "json", &line("10.0.0.1:80")).unwrap().1);
    assert!(!replayed(&case, "json", &line("10.0.0.2:80")).unwrap().1);
    assert!(!replayed(&case, "json", &line("-")).unwrap().1);
}

#[test]
fn httplog_compares_backends_and_uses_captured_headers() {
    let case = Case::of(&haproxy::with_rules(
        "capture request header Host len 64
         http-request deny if { path /a }
         use_backend b if { hdr(host) b.test }",
    ));
    let line = |backend: &str, status: u16, state: &str, host: &str, path: &str| {
        format!(
            "Jan  1 00:00:00 lb haproxy[1]: 10.0.0.7:1 [01/Jan/2026:00:00:00.000] web {backend} \
             0/0/0/0/0 {status} 1 - - {state} 1/1/0/0/0 0/0 {{{host}}} \"GET {path} HTTP/1.1\""
        )
    };
    let lines = [
        line("b/s", 200, "----", "b.test", "/"),
        line("web/<NOSRV>", 403, "PR--", "b.test", "/a"),
        line("a/<NOSRV>", 503, "SC--", "c.test", "/"),
        line("c/s", 200, "----", "c.test", "/"),
        line("web/<NOSRV>", 302, "LR--", "b.test", "/moved"),
    ];
    let (text, _) = replayed(&case, "haproxy.log", &lines).unwrap();
    for part in [
        "went to c; weir sends it to group a",
        "got 302; weir sends it to group b",
        "3 the same, 2 different",
    ] {
        assert!(text.contains(part), "{part}\n{text}");
    }
}

#[test]
fn requests_over_tls_are_replayed_with_the_certificates_of_the_node() {
    let (chain, key) = weir_tls::self_signed(&["a.test"]).unwrap();
    let case = Case::of_files(&[
        ("old", &haproxy::with_rules("bind :443 ssl crt a.pem")),
        ("a.pem", &format!("{chain}{key}")),
        (
            "log",
            "10.0.0.7:1 [01/Jan/2026:00:00:00.000] web~ a/s 0/0/0/0/0 200 1 - - ---- \
                 1/1/0/0/0 0/0 \"GET / HTTP/1.1\"",
        ),
    ]);
    let certificate = Certificate::from_pem(chain.as_bytes(), key.as_bytes()).unwrap();
    let files = TlsFiles {
        certificates: CertificateSet::new(vec![CertificateSource {
            certificate: Some(Arc::new(certificate)),
            error: None,
            ..CertificateSource::missing("a.pem".into(), "")
        }]),
        ..TlsFiles::default()
    };
    let config = case.imported.config.as_ref().unwrap();
    let hints = &case.imported.log_hints;
    let path = case.directory.path().join("log");
    let log = LogReader::new(&path, Some("a.test"), hints, config);
    let (text, is_same) = replay(config, files, hints, &log).unwrap();
    assert!(is_same, "{text}");
}
