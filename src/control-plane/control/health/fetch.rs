//! Connections to backends for weir's own requests, and text fetched over them.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderName, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use weir_base::address::Address;
use weir_base::limits::CHECK_HEAD_BYTES_MAX;
use weir_host::http_client::{HttpConnection, HttpStream, read_body};
use weir_runtime::net;

/// Connects to a backend.
pub(super) async fn open(address: &Address) -> io::Result<Box<dyn HttpStream>> {
    match address {
        Address::Ip(address) => {
            let stream = TcpStream::connect(address).await?;
            let _ = stream.set_nodelay(true);
            Ok(Box::new(stream))
        }
        Address::Unix(path) => {
            let stream = std::os::unix::net::UnixStream::from(net::connect_unix(path)?);
            Ok(Box::new(UnixStream::from_std(stream)?))
        }
    }
}

/// A connection or response that failed, timed out, was too long or was not text.
pub(crate) struct FetchError;

/// Opens an HTTP/1.1 connection to a backend.
pub(super) async fn connect(address: &Address) -> Result<HttpConnection, FetchError> {
    let stream = open(address).await.map_err(|_| FetchError)?;
    HttpConnection::http1_with_head_limit(stream, CHECK_HEAD_BYTES_MAX)
        .await
        .map_err(|_| FetchError)
}

/// Requests `path` with additional header fields.
pub(super) async fn get(
    connection: &mut HttpConnection,
    address: &Address,
    path: &str,
    fields: &[(HeaderName, &'static str)],
) -> Result<Response<Incoming>, FetchError> {
    let mut request = Request::builder()
        .uri(path)
        .header(header::HOST, address.host())
        .header(header::USER_AGENT, "weir");
    for (name, value) in fields {
        request = request.header(name, *value);
    }
    let request = request.body(Body::empty()).map_err(|_| FetchError)?;
    connection.send(request).await.map_err(|_| FetchError)
}

/// Reads the whole body as text.
pub(super) async fn read_body_text(body: Incoming, bytes_max: usize) -> Result<String, FetchError> {
    let bytes = read_body(body, bytes_max).await.map_err(|_| FetchError)?;
    String::from_utf8(bytes).map_err(|_| FetchError)
}

/// Fetches a page over a new connection. Any status other than 200 is an error.
pub(crate) async fn fetch(
    address: &Address,
    path: &str,
    within: Duration,
    bytes_max: usize,
) -> Result<String, FetchError> {
    let fetch = async {
        let mut connection = connect(address).await?;
        let fields = [
            (header::ACCEPT, "text/plain; version=0.0.4"),
            (header::CONNECTION, "close"),
        ];
        let response = get(&mut connection, address, path, &fields).await?;
        match response.status() {
            StatusCode::OK => read_body_text(response.into_body(), bytes_max).await,
            _ => Err(FetchError),
        }
    };
    timeout(within, fetch).await.unwrap_or(Err(FetchError))
}
