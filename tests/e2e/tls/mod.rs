//! TLS with clients: real handshakes, certificates from files.

pub mod acme;
mod automatic;
mod backends;
mod certificates;
mod client_auth;
mod http;
mod http3;
mod relay;
mod services;
mod sites;
mod tools;

use std::net::SocketAddr;

use weir_fixtures::certificates::{Ca, Issued, client};

use crate::support::{Client, Proxy, Settings, Wire};

/// A directory of certificates and the CA that issues them.
struct Certificates {
    directory: tempfile::TempDir,
    ca: Ca,
}

impl Certificates {
    /// Returns a directory with a certificate for each of these names.
    fn of(names: &[&str]) -> Certificates {
        let certificates = Certificates {
            directory: tempfile::tempdir().unwrap(),
            ca: Ca::new(),
        };
        for name in names {
            certificates.write(name, &certificates.ca.issue(&[name]));
        }
        certificates
    }

    fn write(&self, file: &str, issued: &Issued) {
        let path = |extension: &str| self.directory.path().join(format!("{file}.{extension}"));
        std::fs::write(path("key"), &issued.key).unwrap();
        std::fs::write(path("pem"), &issued.certificate).unwrap();
    }

    /// Adds the directory to the settings, and TLS to their last listener.
    fn secure(&self, settings: Settings) -> Settings {
        let path = self.directory.path().display();
        let section = format!("[tls]\ncertificate_directory = \"{path}\"\n");
        settings.section(&section).with("tls", "{}")
    }

    /// Writes a file beside the certificates; returns its path.
    fn file(&self, name: &str, text: &str) -> String {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    fn connect(&self, address: SocketAddr, name: &str) -> Wire {
        let peer = client(self.ca.clients(), name);
        Wire::connect(address).over_tls(peer)
    }

    fn client(&self, proxy: &Proxy, name: &str) -> Client {
        Client::on(self.connect(proxy.address(), name))
    }
}
