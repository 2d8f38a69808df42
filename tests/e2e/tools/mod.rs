//! Widely used programs as clients of the proxy and as backends.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::support::port::Port;
use crate::support::tool::{cached, needs, run, run_any};
use crate::support::{Client, Proxy, Settings, Upstream, eventually, port};

/// nginx as a backend: small pages, a large file, and an upload that is discarded.
struct Nginx {
    child: Child,
    port: Port,
    directory: tempfile::TempDir,
}

impl Nginx {
    fn start() -> Nginx {
        Nginx::with("", "keepalive_requests 1000000;")
    }

    /// Starts nginx with these options of the `listen` directive, and these further settings.
    fn with(listen: &str, settings: &str) -> Nginx {
        let directory = tempfile::tempdir().unwrap();
        needs("nginx");
        // nginx's worker drops root but still has to read the files.
        make_readable(directory.path());
        std::fs::write(directory.path().join("index.html"), "served by nginx\n").unwrap();
        std::fs::write(directory.path().join("large.bin"), large()).unwrap();
        let port = Port::fresh();
        let configuration = format!(
            "daemon off; worker_processes 1; error_log stderr; pid {0}/pid;
            events {{ worker_connections 4096; }}
            http {{ access_log off; client_body_temp_path {0}/body; proxy_temp_path {0}/proxy;
              fastcgi_temp_path {0}/f; uwsgi_temp_path {0}/u; scgi_temp_path {0}/s;
              {settings}
              server {{ listen {1} {listen}; root {0}; client_max_body_size 0;
                location /small {{ return 200 'small answer\\n'; }} }} }}",
            directory.path().display(),
            port.address()
        );
        let file = directory.path().join("nginx.conf");
        std::fs::write(&file, configuration).unwrap();
        let mut command = Command::new("/usr/sbin/nginx");
        command
            .arg("-c")
            .arg(&file)
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let child = command.spawn().expect("nginx is needed for this test");
        eventually("nginx listens", || port::listens(port.address()));
        Nginx {
            child,
            port,
            directory,
        }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.child.wait();
    }
}

fn make_readable(path: &Path) {
    use std::os::unix::fs::PermissionsExt;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

fn large() -> Vec<u8> {
    crate::support::bulk::Pattern::new(77).bytes(20_000_000)
}

fn url(proxy: &Proxy, path: &str) -> String {
    format!("http://{}{path}", proxy.address())
}

#[test]
#[ignore = "needs nginx"]
fn curl_gets_pages_large_files_and_ranges() {
    let nginx = Nginx::start();
    let proxy = Settings::http_to(&[&nginx.port]).start();
    let page = run("curl", &["-sS", "--fail", &url(&proxy, "/")]);
    assert_eq!(page, "served by nginx\n");
    let got = nginx.directory.path().join("got");
    let target = got.to_str().unwrap();
    run(
        "curl",
        &["-sS", "--fail", "-o", target, &url(&proxy, "/large.bin")],
    );
    assert!(std::fs::read(&got).unwrap() == large(), "the file differs");
    let part = run(
        "curl",
        &["-sS", "--fail", "-r", "0-5", &url(&proxy, "/index.html")],
    );
    assert_eq!(part, "served");
    let head = run("curl", &["-sSI", &url(&proxy, "/large.bin")]);
    assert!(head.contains("20000000"), "{head}");
    let old = run(
        "curl",
        &["-sS", "--http1.0", "--fail", &url(&proxy, "/small")],
    );
    assert_eq!(old, "small answer\n");
    let twice = [&*url(&proxy, "/small"), &*url(&proxy, "/small")];
    let twice = run("curl", &["-sS", "--fail", twice[0], twice[1]]);
    assert_eq!(twice, "small answer\nsmall answer\n");
}

#[test]
#[ignore = "needs curl"]
fn curl_uploads_with_expect_and_in_chunks() {
    let upstream = Upstream::http(|request| {
        crate::support::ServerResponse::text(request.body.len().to_string())
    });
    let proxy = Settings::http_to(&[&upstream]).start();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), large()).unwrap();
    let body = format!("@{}", file.path().display());
    let with_length = ["-sS", "-H", "Expect: 100-continue", "--data-binary", &body];
    let chunked = [
        "-sS",
        "-H",
        "Transfer-Encoding: chunked",
        "--data-binary",
        &body,
    ];
    for options in [with_length, chunked] {
        let mut arguments = options.to_vec();
        let address = url(&proxy, "/");
        arguments.push(&address);
        assert_eq!(run("curl", &arguments), "20000000");
    }
}

#[test]
#[ignore = "needs nginx"]
fn load_generators_see_no_error() {
    let nginx = Nginx::start();
    let proxy = Settings::http_to(&[&nginx.port]).workers("2").start();
    let small = url(&proxy, "/small");
    let said = run(
        "h2load",
        &["--h1", "-n", "20000", "-c", "32", "-t", "1", &small],
    );
    assert!(
        said.contains("20000 succeeded, 0 failed, 0 errored, 0 timeout"),
        "{said}"
    );
    assert!(said.contains("20000 2xx"), "{said}");
    let said = run("ab", &["-q", "-k", "-n", "10000", "-c", "32", &small]);
    assert!(said.contains("Complete requests:      10000"), "{said}");
    assert!(said.contains("Failed requests:        0"), "{said}");
    assert!(!said.contains("Non-2xx"), "{said}");
    // Without -k, ab opens a new HTTP/1.0 connection for every request.
    let said = run("ab", &["-q", "-n", "3000", "-c", "16", &small]);
    assert!(said.contains("Failed requests:        0"), "{said}");
    let said = run("wrk", &["-t1", "-c32", "-d2s", &small]);
    assert!(
        !said.contains("Socket errors") && !said.contains("Non-2xx"),
        "{said}"
    );
    assert!(said.contains("requests in"), "{said}");
}

/// Most of the requests in flight are refused when a connection ends, and are sent again.
#[test]
#[ignore = "needs nginx"]
fn no_request_fails_when_nginx_ends_each_http2_connection_after_20() {
    let nginx = Nginx::with("http2", "keepalive_requests 20;");
    let proxy = Settings::http_to(&[&nginx.port])
        .workers("2")
        .with("http2", "{}")
        .group_with("protocol", "\"h2\"")
        .group_with("check", "false")
        .start();
    let small = url(&proxy, "/small");
    let said = run("h2load", &["-n", "10000", "-c", "4", "-m", "50", &small]);
    assert!(said.contains("status codes: 10000 2xx"), "{said}");
}

#[test]
#[ignore = "needs nginx"]
fn load_generators_see_no_error_through_the_relay() {
    let nginx = Nginx::start();
    let proxy = Settings::tcp_to(&[&nginx.port]).start();
    let small = url(&proxy, "/small");
    let said = run(
        "h2load",
        &["--h1", "-n", "20000", "-c", "32", "-t", "1", &small],
    );
    assert!(
        said.contains("20000 succeeded, 0 failed, 0 errored, 0 timeout"),
        "{said}"
    );
    let said = run("ab", &["-q", "-n", "3000", "-c", "16", &small]);
    assert!(said.contains("Failed requests:        0"), "{said}");
}

#[test]
#[ignore = "needs nginx"]
fn nginx_responds_to_pipelined_requests_and_an_invalid_range() {
    let nginx = Nginx::start();
    let proxy = Settings::http_to(&[&nginx.port]).start();
    let mut client = proxy.client();
    let mut packet = String::new();
    for number in 0..30 {
        packet.push_str(&format!(
            "GET /small?{number} HTTP/1.1\r\nHost: test\r\n\r\n"
        ));
        packet.push_str("HEAD /index.html HTTP/1.1\r\nHost: test\r\n\r\n");
        packet.push_str("GET /missing HTTP/1.1\r\nHost: test\r\n\r\n");
    }
    client.send(packet);
    for _ in 0..30 {
        assert_eq!(client.response().text(), "small answer\n");
        assert_eq!(client.response_to("HEAD").status(), 200);
        assert_eq!(client.response().status(), 404);
    }
    let mut other = Client::connect(proxy.address());
    let response = other.ask("GET /index.html HTTP/1.1\r\nHost: a\r\nRange: bytes=99-1\r\n\r\n");
    assert!([200, 416].contains(&response.status()), "{response:?}");
}

/// The tests of httpwg for RFC 9113, each on a connection of its own.
#[test]
#[ignore = "needs httpwg"]
fn http2_conforms_to_its_rfc() {
    let program = cached("WEIR_HTTPWG", "httpwg/bin/httpwg");
    let upstream = Upstream::named("a page");
    let proxy = Settings::http_to(&[&upstream]).with("http2", "{}").start();
    let address = proxy.address().to_string();
    // httpwg has one thread, and one of its cases always panics. Printing a backtrace takes
    // seconds, in which the deadlines of all other cases would pass.
    let output = run_any(
        "env",
        &[
            "RUST_BACKTRACE=0",
            "SEQUENTIAL=1",
            &program,
            "--address",
            &address,
            "--connect-timeout=10000",
            "--frame-timeout=5000",
        ],
    );
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    // weir removes blanks around a value, which two tests want to be an error.
    let mut failed = said.lines().filter(|line| line.contains("Test failed"));
    assert!(
        said.contains("105/107") && failed.all(|line| line.contains("in field value")),
        "{said}"
    );
}
