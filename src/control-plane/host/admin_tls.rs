//! TLS for the commands that connect to an admin address.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use weir_base::text::without_byte_order_marks;
use weir_config::GroupTls;
use weir_tls::{CaBundle, ClientTls, VerifiedName};

use crate::http_client::HttpStream;

/// The files in which Linux distributions keep their trusted CA certificates.
pub const SYSTEM_CA_BUNDLES: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
    "/etc/ssl/ca-bundle.pem",
];

/// Verifies that a connection leads to a node.
pub struct AdminConnector {
    config: Arc<ClientConfig>,
    name: VerifiedName,
}

impl AdminConnector {
    /// Prepares a connection to a host and port. Without `ca_file`, the CAs of the system apply.
    ///
    /// # Errors
    /// If the CAs cannot be read, or the host is invalid.
    pub fn new(address: &str, ca_file: Option<&Path>) -> io::Result<AdminConnector> {
        let path = ca_file
            .or_else(|| {
                SYSTEM_CA_BUNDLES
                    .iter()
                    .map(Path::new)
                    .find(|path| path.exists())
            })
            .ok_or_else(|| io::Error::other("the system has no CA certificates; use --ca-file"))?;
        let roots = fs::read(path)
            .map(|bytes| without_byte_order_marks(String::from_utf8_lossy(&bytes).into()))
            .map_err(|error| error.to_string())
            .and_then(|text| CaBundle::from_pem(text.as_bytes()))
            .map_err(|why| io::Error::other(format!("CA file {}: {why}", path.display())))?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let name = VerifiedName::try_from(host.trim_matches(['[', ']']).to_owned());
        Ok(AdminConnector {
            config: ClientTls::new(&GroupTls::default(), Some(&roots), None)
                .config_with_system_time(),
            name: name.map_err(io::Error::other)?,
        })
    }

    /// Performs the handshake.
    pub async fn connect(self, stream: impl HttpStream) -> io::Result<impl HttpStream> {
        let connected = TlsConnector::from(self.config)
            .connect(self.name, stream)
            .await;
        connected.map_err(|error| {
            let hint = "the node needs [admin] tls with a server certificate for this host, from \
                        a CA of the system or of --ca-file";
            io::Error::new(error.kind(), format!("{error}; {hint}"))
        })
    }
}
