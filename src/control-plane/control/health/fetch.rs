//! Connections to backends for weir's own requests, and text fetched over them.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderName, Request, Response, StatusCode, header};
use hyper::body::Incoming;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};
use weir_base::address::Address;
use weir_base::limits::CHECK_HEAD_BYTES_MAX;
use weir_host::http_client::{HttpConnection, HttpStream, read_body};
use weir_runtime::net;

/// The time between two tries to connect to a unix socket whose queue is full.
const FULL_QUEUE_PAUSE: Duration = Duration::from_millis(100);

/// Connects to a backend. While its accept queue is full, this waits, because the backend may only
/// be busy. With TCP the kernel does that.
pub(super) async fn open(address: &Address) -> io::Result<Box<dyn HttpStream>> {
    match address {
        Address::Ip(address) => {
            let stream = TcpStream::connect(address).await?;
            let _ = stream.set_nodelay(true);
            Ok(Box::new(stream))
        }
        Address::Unix(path) => loop {
            match net::connect_unix(path).map_err(io::Error::from) {
                Ok(socket) => return Ok(Box::new(UnixStream::from_std(socket.into())?)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    sleep(FULL_QUEUE_PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        },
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

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn connection_waits_for_room_in_the_queue_of_a_unix_socket() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backend");
        let listener = UnixListener::bind(&path).unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        let address: Address = format!("unix:{}", path.display()).parse().unwrap();
        let _first = open(&address).await.unwrap();

        let mut second = pin!(open(&address));
        let mut context = Context::from_waker(Waker::noop());
        assert!(second.as_mut().poll(&mut context).is_pending());
        listener.accept().unwrap();
        assert!(second.await.is_ok());
    }
}
