//! Opens connections to `http` and `https` URLs.

use std::error::Error;
use std::path::PathBuf;

use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use weir_config::{GroupTls, HttpUrl};
use weir_host::http_client::HttpConnection;
use weir_runtime::task::spawn_blocking;
use weir_tls::{ClientTls, VerifiedName};

use crate::certificates::read_trusted_cas;

pub(super) type RequestError = Box<dyn Error + Send + Sync>;

pub(super) struct UrlConnector {
    /// `None` for the CAs of the system.
    ca_file: Option<PathBuf>,
    /// The settings of the last successful handshake. After a failure, the file is read again.
    tls: Option<TlsConnector>,
}

impl UrlConnector {
    pub(super) fn new(ca_file: Option<PathBuf>) -> UrlConnector {
        UrlConnector { ca_file, tls: None }
    }

    pub(super) async fn connect(&mut self, url: &HttpUrl) -> Result<HttpConnection, RequestError> {
        let (host, port) = url.host_and_port();
        let stream = TcpStream::connect((host, port)).await?;
        if !url.is_tls {
            return Ok(HttpConnection::http1(stream).await?);
        }
        stream.set_nodelay(true)?;
        let tls = match self.tls.take() {
            Some(tls) => tls,
            None => self.read_settings().await?,
        };
        let name = VerifiedName::try_from(host.to_owned())?;
        let secured = tls.connect(name, stream).await?;
        self.tls = Some(tls);
        Ok(HttpConnection::http1(secured).await?)
    }

    async fn read_settings(&self) -> Result<TlsConnector, RequestError> {
        let file = self.ca_file.clone();
        let cas = spawn_blocking(move || read_trusted_cas(&file)).await??;
        let tls = ClientTls::new(&GroupTls::default(), Some(&cas), None);
        Ok(tls.config_with_system_time().into())
    }
}
