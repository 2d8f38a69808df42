//! `weir import` with the real nginx and HAProxy: import, check, replay, run beside, compare.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::support::port::Port;
use crate::support::tool::{needs, run, run_any};
use crate::support::{ServerResponse, Upstream, eventually};

const WEIR: &str = env!("CARGO_BIN_EXE_weir");

const REQUESTS: &str = "/\n/api/a?b\nHEAD /api/c\n/old/a\n/admin\nhttp://other.test/\n/files/a\n";

/// A proxy that runs until it is dropped.
struct Running(Child);

impl Running {
    fn start(command: &mut Command, port: &Port) -> Running {
        let running = Running(command.stdin(Stdio::null()).spawn().unwrap());
        eventually("the proxy listens", || {
            TcpStream::connect(port.address()).is_ok()
        });
        running
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a backend that tells its name and the target that it got.
fn backend(name: &'static str) -> Upstream {
    Upstream::http(move |request| {
        let fields = format!("X-Backend: {name} {}\r\n", request.target());
        ServerResponse::new(200, &fields, b"")
    })
}

/// Returns the exit code and the output of `weir import`.
fn import(old: &Path, arguments: &[&str]) -> (i32, String) {
    let output = run_any(
        WEIR,
        &[&["import", old.to_str().unwrap()], arguments].concat(),
    );
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

/// Moves from a running proxy to weir. Only `/files/a` cannot be carried over.
fn move_from(old: &Path, port: &Port, listener: &str, difference: &str) {
    let path = |name: &str| old.with_file_name(name).to_str().unwrap().to_owned();
    let new = path("weir/weir.toml");
    let (code, report) = import(old, &["-o", &new, "--split"]);
    assert!(code == 1 && report.contains(", 1 missing"), "{report}");
    assert_eq!(import(old, &["-o", &new]).0, 2, "an existing file stays");
    run(WEIR, &["check", &new]);

    let beside = Port::fresh();
    let listen = format!(
        "listen = [{{ listener = {listener:?}, address = \"{}\" }}]",
        beside.address()
    );
    let text = fs::read_to_string(&new).unwrap();
    fs::write(&new, format!("workers = 1\n{listen}\n{text}")).unwrap();
    let mut command = Command::new(WEIR);
    command.env("RUNTIME_DIRECTORY", path("run"));
    let _weir = Running::start(
        command.args(["run", "-c", &new]).stdout(Stdio::null()),
        &beside,
    );
    fs::write(path("requests"), REQUESTS).unwrap();
    let (url, list) = (format!("http://{}", port.address()), path("requests"));
    let options = ["--config", &new, "--host", "a.test", "--rate", "1000"];
    let (code, text) = import(
        old,
        &[&["--compare", &url, "--requests", &list], &options[..]].concat(),
    );
    let (responses, _) = text.split_once("\n\n").unwrap();
    assert_eq!((code, responses.lines().count()), (1, 3), "{text}");
    assert!(
        responses.contains(difference) && responses.contains("/files/a"),
        "{text}"
    );
    assert!(!text.contains("x-backend"), "{text}");

    let log = path("access.log");
    eventually("all requests are logged", || {
        fs::read_to_string(&log)
            .unwrap()
            .matches("HTTP/1.1")
            .count()
            == 7
    });
    let (code, text) = import(old, &["--log", &log, "--config", &new]);
    assert!(
        code == 1 && text.contains("6 the same, 1 different"),
        "{text}"
    );
}

#[test]
#[ignore = "needs nginx"]
fn imported_nginx_responds_like_the_real_one_except_for_what_is_reported() {
    needs("nginx");
    let (directory, port) = (tempfile::tempdir().unwrap(), Port::fresh());
    let (app, api) = (backend("app"), backend("api"));
    let (root, address) = (directory.path().display(), port.address());
    let text = format!(
        "daemon off; master_process off; error_log stderr; pid {root}/pid; events {{}}
        http {{ client_body_temp_path {root}/b; proxy_temp_path {root}/p;
          fastcgi_temp_path {root}/f; uwsgi_temp_path {root}/u; scgi_temp_path {root}/s;
          proxy_http_version 1.1;
          log_format hosts '$host $remote_addr - - [$time_local] \"$request\" $status 0';
          access_log {root}/access.log hosts;
          server {{ listen {address}; return 404; }}
          server {{ listen {address}; server_name a.test;
            rewrite ^/old/(.*) /new/$1 permanent;
            location / {{ proxy_pass http://{}; }}
            location /api/ {{ proxy_pass http://{}/v2/; }}
            location /admin {{ deny all; }}
            location = /files/a {{ if (-f {root}/nginx.conf) {{ return 200; }}
              return 404; }} }} }}",
        app.address(),
        api.address(),
    );
    let file = directory.path().join("nginx.conf");
    fs::write(&file, text).unwrap();
    let mut command = Command::new("/usr/sbin/nginx");
    let _nginx = Running::start(
        command.arg("-c").arg(&file).arg("-p").arg(directory.path()),
        &port,
    );
    let listener = format!("http-{}", address.port());
    move_from(
        &file,
        &port,
        &listener,
        "status 200 at the old proxy, 404 at weir",
    );
}

#[test]
#[ignore = "needs haproxy"]
fn imported_haproxy_responds_like_the_real_one_except_for_what_is_reported() {
    needs("haproxy");
    let (directory, port) = (tempfile::tempdir().unwrap(), Port::fresh());
    let (app, api) = (backend("app"), backend("api"));
    let text = format!(
        r"defaults
            mode http
            timeout connect 30s
            timeout client 30s
            timeout server 30s
        frontend web
            bind {}
            log stdout format raw local0
            option httplog
            option dontlognull
            capture request header Host len 64
            http-request deny if {{ path /admin }} || !{{ hdr(host) a.test }}
            http-request deny if {{ path_beg /files/ }} {{ req.body_size gt 5 }}
            redirect prefix /new code 301 if {{ path_beg /old/ }}
            use_backend api if {{ path_beg /api/ }}
            default_backend app
        backend app
            server a {}
        backend api
            http-request replace-path ^/api/(.*) /v2/\1
            server a {}",
        port.address(),
        app.address(),
        api.address(),
    );
    let file = directory.path().join("haproxy.cfg");
    fs::write(&file, text + "\n").unwrap();
    let log = fs::File::create(directory.path().join("access.log")).unwrap();
    let mut command = Command::new("/usr/sbin/haproxy");
    let _haproxy = Running::start(command.arg("-db").arg("-f").arg(&file).stdout(log), &port);
    move_from(
        &file,
        &port,
        "web",
        "status 200 at the old proxy, 403 at weir",
    );
}
