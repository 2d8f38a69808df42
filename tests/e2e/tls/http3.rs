//! HTTP/3 with real sockets: the kernel leads packets to their workers and processes.

use std::net::UdpSocket;
use std::process::{Command, Stdio};
use std::time::Instant;

use weir_base::datagram::{DatagramPath, OutgoingDatagrams};
use weir_quic::client::{Http3Client, client_config};

use super::Certificates;
use crate::support::{Proxy, ServerResponse, Settings, Upstream, eventually};

fn wait_for_requests(proxy: &Proxy) {
    eventually("the newest process serves HTTP/3", || {
        let metrics = proxy.metrics();
        metrics.count("weir_http3_connections", &[]) == 8.0
            && metrics.count("weir_http3_packets_total", &[("direction", "sent")]) > 100.0
    });
}

#[test]
fn reload_and_upgrades_fail_no_request() {
    let upstream = Upstream::http(|_| ServerResponse::text("here"));
    let certificates = Certificates::of(&["a.test"]);
    let settings = certificates.secure(Settings::http_to(&[&upstream]).workers("2"));
    let mut proxy = settings.start();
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

#[test]
fn client_gets_a_stateless_reset_after_a_crash() {
    let upstream = Upstream::http(|_| ServerResponse::text("here"));
    let certificates = Certificates::of(&["a.test"]);
    let settings = certificates.secure(Settings::http_to(&[&upstream]).workers("2"));
    let mut proxy = settings.start();
    let settings = settings.with("http3", "{}");
    proxy.reload(settings.clone());
    let address = proxy.address();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_nonblocking(true).unwrap();
    let config = client_config(certificates.ca.clients()).unwrap();
    let mut client = Http3Client::connect(config, address, "a.test", Instant::now()).unwrap();
    eventually("the handshake is complete", || {
        exchange_datagrams(&mut client, &socket);
        !client.control.is_empty()
    });

    proxy.rewrite(settings.workers("1"));
    proxy.kill_and_launch(|| {
        eventually("the UDP port is free", || UdpSocket::bind(address).is_ok());
    });
    proxy.wait_until_ready();
    eventually("the connection has ended", || {
        client.connection.ping();
        exchange_datagrams(&mut client, &socket);
        client.error.is_some()
    });
    assert_eq!(client.error.unwrap().to_string(), "reset by peer");
}

fn exchange_datagrams(client: &mut Http3Client, socket: &UdpSocket) {
    let now = Instant::now();
    let mut bytes = [0; 2048];
    while let Ok((length, remote)) = socket.recv_from(&mut bytes) {
        let path = DatagramPath {
            remote,
            local: None,
            ecn: 0,
        };
        client.receive(now, path, &bytes[..length]);
    }
    client.advance(now);
    let mut out = OutgoingDatagrams::default();
    while client.transmit(now, 1, &mut out) {
        socket.send_to(&out.bytes, out.path.remote).unwrap();
    }
}
