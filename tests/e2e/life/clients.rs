//! The clients of an installation, which remember what they were served.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use weir_fixtures::certificates::rustls::ClientConfig;

use crate::support::{Client, Message, Wire};
use crate::tls::acme::served_at;

/// The host whose certificate weir orders.
pub const HOST: &str = "a.test";

/// The addresses of a node for clients.
#[derive(Clone, Copy)]
pub struct Entrance {
    pub http: SocketAddr,
    pub https: SocketAddr,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Visit {
    path: String,
    header: String,
    source: Ipv4Addr,
}

impl Visit {
    fn new(path: &str, key: &str) -> Visit {
        Visit {
            path: path.to_owned(),
            header: format!("X-Key: {key}"),
            source: Ipv4Addr::LOCALHOST,
        }
    }

    fn send(&self, node: Entrance) -> Message {
        let Visit { path, header, .. } = self;
        let request = format!("GET /{path} HTTP/1.1\r\nHost: test\r\n{header}\r\n\r\n");
        Client::on(Wire::connect_from(self.source, node.http)).ask(request)
    }

    /// Returns the name of the backend that responds, or why none does.
    fn result(&self, node: Entrance) -> String {
        let response = self.send(node);
        match response.status() {
            200 => response.text(),
            502 | 503 => "unavailable".to_owned(),
            status => status.to_string(),
        }
    }
}

pub struct Clients {
    expected: BTreeMap<Visit, String>,
    tls: ClientConfig,
    certificate: Vec<u8>,
}

impl Clients {
    /// Makes the first visits, whose backends weir is free to choose.
    pub fn arrive(node: Entrance, tls: ClientConfig) -> Clients {
        let mut expected = BTreeMap::new();
        for number in 1..=16 {
            for path in ["hashed", "modulo", "maglev", "source", "cookie"] {
                let mut visit = Visit::new(path, &format!("key-{number}"));
                visit.source = Ipv4Addr::new(127, 0, 1, number);
                let response = visit.send(node);
                assert_eq!(response.status(), 200, "{visit:?}");
                if let Some(cookie) = response.field("set-cookie") {
                    visit.header = format!("Cookie: {}", cookie.split(';').next().unwrap());
                }
                expected.insert(visit, response.text());
            }
        }
        Clients {
            expected,
            certificate: served_at(node.https, &tls, HOST).unwrap(),
            tls,
        }
    }

    /// Sets the result that requests with this path and key must have from now on.
    pub fn expect(&mut self, path: &str, key: &str, result: &str) {
        self.expected
            .insert(Visit::new(path, key), result.to_owned());
    }

    pub fn verify(&self, node: Entrance, step: &str) {
        let mut moved = Vec::new();
        for (visit, expected) in &self.expected {
            let result = visit.result(node);
            if result != *expected {
                moved.push(format!("{visit:?}: {result} instead of {expected}"));
            }
        }
        assert!(moved.is_empty(), "after {step}:\n{}", moved.join("\n"));
        let certificate = served_at(node.https, &self.tls, HOST);
        let is_same = certificate.as_ref() == Some(&self.certificate);
        assert!(is_same, "after {step}: another certificate");
    }
}
