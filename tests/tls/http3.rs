//! HTTP/3 with real sockets: the kernel leads packets to their workers and processes.

use std::net::UdpSocket;
use std::process::{Command, Stdio};

use super::Certificates;
use crate::support::{Answer, Proxy, Settings, Upstream, eventually};

fn wait_for_requests(proxy: &Proxy) {
    eventually("the newest process serves HTTP/3", || {
        let metrics = proxy.metrics();
        metrics.count("weir_http3_connections", &[]) == 8.0
            && metrics.count("weir_http3_packets_total", &[("direction", "sent")]) > 100.0
    });
}

#[test]
fn reload_and_upgrades_fail_no_request() {
    let upstream = Upstream::http(|_| Answer::text("here"));
    let certificates = Certificates::of(&["a.test"]);
    let settings = certificates.secure(Settings::http_to(&[&upstream]).workers("2"));
    // The port is reserved only for TCP.
    let mut started = (0..5).map(|_| settings.start());
    let mut proxy = started
        .find(|it| UdpSocket::bind(it.address()).is_ok())
        .unwrap();
    // A reload opens the UDP port.
    let mut settings = settings.with("http3", "{}");
    proxy.reload(settings.clone());
    assert!(UdpSocket::bind(proxy.address()).is_err());
    let mut load = Command::new(env!("CARGO_BIN_EXE_weir"))
        .args([
            "bench",
            "http3",
            "-c",
            "8",
            "-m",
            "2",
            "-d",
            "120",
            "--until-eof",
            "--json",
        ])
        .arg(format!("https://{}/", proxy.address()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    wait_for_requests(&proxy);
    settings.groups[0].keys = vec![("retries".into(), "1".into())];
    proxy.reload(settings);
    // The fourth upgrade returns to the sockets of the first process.
    for upgrade in 1..=4 {
        proxy.upgrade();
        wait_for_requests(&proxy);
        eventually("the old process has stopped cleanly", || {
            proxy
                .stderr()
                .matches("stopped, 0 connections aborted")
                .count()
                == upgrade
        });
    }
    drop(load.stdin.take());
    let report: serde_json::Value =
        serde_json::from_slice(&load.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(
        report["requests"]["sent"], report["requests"]["statuses"]["200"],
        "{report}"
    );
    assert!(report["requests"]["sent"].as_u64() > Some(100), "{report}");
}
