//! The client of the API server: JSON over HTTP/1.1, with a connection for each watch.

mod credentials;
pub(crate) mod events;
mod fetch;
pub(crate) mod host_record;
mod json;
pub(crate) mod lease;
pub(crate) mod quota;
pub(crate) mod status_writer;
pub(crate) mod watch;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, Request, StatusCode, header};
use hyper::body::Incoming;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use weir_host::http_client::{HttpConnection, next_frame};

pub(crate) use credentials::ApiServer;

/// Time limit for a connection, including its handshake.
const CONNECT_WITHIN: Duration = Duration::from_secs(5);

/// Time limit for a response that is not a watch.
const RESPONSE_WITHIN: Duration = Duration::from_secs(60);

/// Maximum size of a response or of an event. etcd stores at most 1.5 MiB for a resource, and JSON
/// takes up to six bytes for one.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

const WHOLE: &str = "application/json";

/// Asks a watch to send only the metadata of its resources.
const METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";

/// The same for a list.
const METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// A connection to the API server that is opened when it is needed.
pub(crate) struct ApiConnection {
    server: Arc<ApiServer>,
    connection: Option<HttpConnection>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ApiError {
    /// The API server has responded with this status and message.
    #[error("{0}: {1}")]
    Rejected(StatusCode, String),
    /// There is no usable response.
    #[error("{0}")]
    Failed(String),
    #[error("the response is too long")]
    TooLong,
}

impl ApiError {
    pub(crate) fn is(&self, status: StatusCode) -> bool {
        matches!(self, ApiError::Rejected(own, _) if *own == status)
    }

    fn from_display(error: impl fmt::Display) -> ApiError {
        ApiError::Failed(error.to_string())
    }
}

impl ApiConnection {
    pub(crate) fn new(server: &Arc<ApiServer>) -> ApiConnection {
        ApiConnection {
            server: Arc::clone(server),
            connection: None,
        }
    }

    /// Sends a request and returns the JSON of its response. A PATCH is a merge patch.
    ///
    /// # Errors
    /// If there is no response, or its status is not 2xx.
    pub(crate) async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ApiError> {
        let body = self.open(method, path, body, WHOLE).await?;
        let bytes = self.read(body, RESPONSE_BYTES_MAX).await?;
        json::parse(&bytes).map_err(ApiError::from_display)
    }

    /// Returns the body of the response that [`ApiConnection::open`] has begun.
    async fn read(&mut self, body: Incoming, bytes_max: usize) -> Result<Vec<u8>, ApiError> {
        let reading = timeout(RESPONSE_WITHIN, read_body(body, bytes_max)).await;
        let result =
            reading.unwrap_or_else(|_| Err(ApiError::from_display("the response is too slow")));
        if result.is_err() {
            self.connection = None;
        }
        result
    }

    /// Does the same as [`ApiConnection::call`], but returns when the response begins. The body can
    /// be read until the next request.
    async fn open(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        accept: &str,
    ) -> Result<Incoming, ApiError> {
        let content_type = match method {
            Method::PATCH => "application/merge-patch+json",
            _ => "application/json",
        };
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.server.path))
            .header(header::HOST, &self.server.authority)
            .header(
                header::USER_AGENT,
                concat!("weir/", env!("CARGO_PKG_VERSION")),
            )
            .header(header::ACCEPT, accept)
            .header(header::CONTENT_TYPE, content_type);
        if let Some(token) = self.server.token().await.map_err(ApiError::from_display)? {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        let body = body.map_or_else(Body::empty, |body| body.to_string().into());
        let request = request.body(body).map_err(ApiError::from_display)?;
        let mut connection = self.take_connection().await?;
        let response = within(RESPONSE_WITHIN, connection.send(request)).await?;
        self.connection = Some(connection);
        let status = response.status();
        let body = response.into_body();
        if status.is_success() {
            return Ok(body);
        }
        let reply = self
            .read(body, RESPONSE_BYTES_MAX)
            .await
            .unwrap_or_default();
        let reply = json::parse(&reply).unwrap_or_default();
        let message = reply["message"].as_str().unwrap_or("no message");
        Err(ApiError::Rejected(status, message.to_owned()))
    }

    async fn take_connection(&mut self) -> Result<HttpConnection, ApiError> {
        if let Some(mut connection) = self.connection.take()
            && within(CONNECT_WITHIN, connection.ready()).await.is_ok()
        {
            return Ok(connection);
        }
        let server = &self.server;
        let stream = within(CONNECT_WITHIN, async {
            let stream = TcpStream::connect((&*server.host, server.port)).await?;
            stream.set_nodelay(true)?;
            // A watch is silent for minutes, and must still notice that the network is cut.
            let pause = Duration::from_secs(5);
            let keepalive = TcpKeepalive::new().with_time(pause).with_interval(pause);
            SockRef::from(&stream).set_tcp_keepalive(&keepalive.with_retries(3))?;
            let connector = TlsConnector::from(Arc::clone(&server.tls));
            connector.connect(server.name.clone(), stream).await
        });
        let mut connection = HttpConnection::http1(stream.await?)
            .await
            .map_err(ApiError::from_display)?;
        connection.ready().await.map_err(ApiError::from_display)?;
        Ok(connection)
    }
}

async fn read_body(mut body: Incoming, bytes_max: usize) -> Result<Vec<u8>, ApiError> {
    let mut bytes = Vec::new();
    while let Some(frame) = next_frame(&mut body).await {
        let data = frame
            .map_err(ApiError::from_display)?
            .into_data()
            .unwrap_or_default();
        if bytes.len() + data.len() > bytes_max {
            return Err(ApiError::TooLong);
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

/// Returns a string as the value of a parameter.
fn encoded(text: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-');
    utf8_percent_encode(text, ESCAPED).to_string()
}

fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or("").to_owned()
}

async fn within<T, E: fmt::Display>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, ApiError> {
    match timeout(limit, work).await {
        Ok(result) => result.map_err(ApiError::from_display),
        Err(_) => Err(ApiError::Failed(format!("no response within {limit:?}"))),
    }
}
