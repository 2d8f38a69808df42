//! Buffered bodies with real sockets, pipes and files.

use std::path::Path;

use crate::support::bulk::Pattern;
use crate::support::{Client, Proxy, ServerResponse, Settings, Upstream, Wire, eventually};

const LENGTH: usize = 12_000_000;

/// Starts weir before a backend that takes one request at a time and returns its body.
fn start(upstream: &Upstream, directory: &Path) -> Proxy {
    Settings::new()
        .listener("web", "http")
        .to("app")
        .group("app", &[])
        .member(upstream, "requests_max = 1")
        .group_with("request_buffering", "\"32MiB\"")
        .group_with("response_buffering", "\"32MiB\"")
        .section(&format!("[buffer]\ndirectory = {directory:?}"))
        .start()
}

fn echo() -> Upstream {
    Upstream::http(|request| ServerResponse::new(200, "", &request.body))
}

/// Sends all of a request but its last byte, over a connection with a small window.
fn begin_upload(proxy: &Proxy, body: &[u8]) -> Client {
    let mut client = Client::on(Wire::connect_narrow(proxy.address(), 16 * 1024));
    let length = body.len();
    client.send(format!(
        "POST / HTTP/1.1\r\nHost: test\r\nContent-Length: {length}\r\n\r\n"
    ));
    client.send(&body[..length - 1]);
    client
}

fn file_bytes(proxy: &Proxy) -> f64 {
    let metrics = proxy.metrics();
    metrics.count("weir_buffer_bytes", &[("place", "file")])
}

#[test]
fn slow_client_occupies_no_backend_in_either_direction() {
    let (upstream, directory) = (echo(), tempfile::tempdir().unwrap());
    let proxy = start(&upstream, directory.path());
    let body = Pattern::new(1).bytes(LENGTH);
    let mut slow = begin_upload(&proxy, &body);
    eventually("the upload is in a file", || file_bytes(&proxy) > 0.0);
    assert_eq!(proxy.client().post("/", b"quick").text(), "quick");
    slow.send(&body[LENGTH - 1..]);
    upstream.wait_for_requests(2);
    assert_eq!(proxy.client().post("/", b"quick").text(), "quick");
    assert!(file_bytes(&proxy) > 0.0, "the response waits in a file");
    assert!(slow.response().body == body, "other bytes");
    proxy.wait_for_metric("weir_buffer_bytes", &[], 0.0);
}

#[test]
fn killed_process_leaves_no_file() {
    let (upstream, directory) = (echo(), tempfile::tempdir().unwrap());
    let mut proxy = start(&upstream, directory.path());
    let _client = begin_upload(&proxy, &vec![0; 2_000_000]);
    eventually("the upload is in a file", || {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", proxy.pid())).unwrap();
        let mut paths = descriptors.flat_map(|entry| std::fs::read_link(entry?.path()));
        paths.any(|path| path.starts_with(&directory))
    });
    proxy.kill_and_start();
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
    assert_eq!(upstream.request_count(), 0);
}

#[test]
fn unusable_directory_is_logged_and_harms_no_body() {
    let upstream = echo();
    let proxy = start(&upstream, Path::new("/dev/null/none"));
    let body = Pattern::new(2).bytes(3_000_000);
    assert!(proxy.client().post("/", &body).body == body, "other bytes");
    eventually("the warning is logged", || {
        (proxy.stderr()).contains("cannot buffer bodies in /dev/null/none")
    });
}
