//! Connections to backends for weir's own requests, and text fetched over them.

use std::io;
use std::pin::Pin;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderName, Request, Response, StatusCode, header};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use weir_base::address::Address;
use weir_base::limits::CHECK_HEAD_BYTES_MAX;
use weir_runtime::net;

/// A connection to a backend, over TCP or a unix socket.
pub(super) trait BackendStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> BackendStream for T {}

/// Connects to a backend.
pub(super) async fn open(address: &Address) -> io::Result<Box<dyn BackendStream>> {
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

/// A connection that is closed when dropped.
pub(super) struct OpenConnection {
    pub(super) sender: SendRequest<Body>,
    running: JoinHandle<()>,
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl OpenConnection {
    /// Requests `path` with additional header fields.
    pub(super) async fn ask(
        &mut self,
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
        self.sender
            .send_request(request)
            .await
            .map_err(|_| FetchError)
    }
}

pub(super) async fn connect(address: &Address) -> Result<OpenConnection, FetchError> {
    let stream = open(address).await.map_err(|_| FetchError)?;
    let handshake = http1::Builder::new()
        .max_buf_size(CHECK_HEAD_BYTES_MAX)
        .handshake(TokioIo::new(stream))
        .await;
    let (sender, connection) = handshake.map_err(|_| FetchError)?;
    let running = tokio::spawn(async move {
        let _ = connection.await;
    });
    Ok(OpenConnection { sender, running })
}

/// Reads the whole body as text.
pub(super) async fn body_of(mut body: Incoming, bytes_max: usize) -> Result<String, FetchError> {
    let mut text = Vec::new();
    loop {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        match frame {
            None => break,
            Some(Err(_)) => return Err(FetchError),
            Some(Ok(frame)) => text.extend_from_slice(&frame.into_data().unwrap_or_default()),
        }
        if text.len() > bytes_max {
            return Err(FetchError);
        }
    }
    String::from_utf8(text).map_err(|_| FetchError)
}

/// Fetches a page over a new connection. Any status other than 200 is an error.
pub(crate) async fn fetch(
    address: &Address,
    path: &str,
    within: Duration,
    bytes_max: usize,
) -> Result<String, FetchError> {
    let fetch = async {
        let mut open = connect(address).await?;
        let fields = [
            (header::ACCEPT, "text/plain; version=0.0.4"),
            (header::CONNECTION, "close"),
        ];
        let response = open.ask(address, path, &fields).await?;
        match response.status() {
            StatusCode::OK => body_of(response.into_body(), bytes_max).await,
            _ => Err(FetchError),
        }
    };
    timeout(within, fetch).await.unwrap_or(Err(FetchError))
}
