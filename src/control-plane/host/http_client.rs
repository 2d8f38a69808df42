//! The HTTP client for weir's own requests: health checks, load probes, ACME, trace export, the
//! keys of tokens, the Kubernetes API and `weir ctl`.
//!
//! The caller opens the stream, because each needs something else first: TLS, a PROXY protocol
//! header, keepalive probes or the address of the peer. The caller also sets the time limit.
//! Dropping a connection closes it, so nothing remains of a request that has timed out.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;

use axum::body::Body;
use hyper::body::{Body as _, Bytes, Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::AbortHandle;

/// A connected stream, such as TCP, a unix socket or TLS.
pub trait HttpStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> HttpStream for T {}

/// A connection to an HTTP server. It is closed when dropped, so keep it until the body of the
/// response has been read.
pub struct HttpConnection {
    sender: RequestSender,
    /// The task that reads and writes the stream.
    task: AbortHandle,
}

enum RequestSender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

impl HttpConnection {
    /// Starts HTTP/1.1 on a stream.
    pub async fn http1(stream: impl HttpStream) -> hyper::Result<HttpConnection> {
        HttpConnection::start_http1(stream, &http1::Builder::new()).await
    }

    /// Starts HTTP/1.1 on a stream, and rejects response heads larger than `head_bytes_max`.
    pub async fn http1_with_head_limit(
        stream: impl HttpStream,
        head_bytes_max: usize,
    ) -> hyper::Result<HttpConnection> {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(head_bytes_max);
        HttpConnection::start_http1(stream, &builder).await
    }

    /// Starts HTTP/2 on a stream. The server may send `window_bytes` of a body before it is read.
    pub async fn http2(
        stream: impl HttpStream,
        window_bytes: u32,
    ) -> hyper::Result<HttpConnection> {
        let handshake = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(window_bytes)
            .initial_connection_window_size(window_bytes)
            .handshake(TokioIo::new(stream));
        let (sender, connection) = handshake.await?;
        Ok(HttpConnection {
            sender: RequestSender::Http2(sender),
            task: tokio::spawn(connection).abort_handle(),
        })
    }

    /// Sends a request, and returns when the head of its response has arrived. Before any request
    /// but the first, wait for [`HttpConnection::ready`].
    pub async fn send(&mut self, request: Request<Body>) -> hyper::Result<Response<Incoming>> {
        match &mut self.sender {
            RequestSender::Http1(sender) => sender.send_request(request).await,
            RequestSender::Http2(sender) => sender.send_request(request).await,
        }
    }

    /// Waits until the connection can take another request. Fails if it is closed.
    pub async fn ready(&mut self) -> hyper::Result<()> {
        match &mut self.sender {
            RequestSender::Http1(sender) => sender.ready().await,
            RequestSender::Http2(sender) => sender.ready().await,
        }
    }

    /// Reports whether the connection has ended.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        match &self.sender {
            RequestSender::Http1(sender) => sender.is_closed(),
            RequestSender::Http2(sender) => sender.is_closed(),
        }
    }

    async fn start_http1(
        stream: impl HttpStream,
        builder: &http1::Builder,
    ) -> hyper::Result<HttpConnection> {
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        Ok(HttpConnection {
            sender: RequestSender::Http1(sender),
            task: tokio::spawn(connection).abort_handle(),
        })
    }
}

impl Drop for HttpConnection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Reads a body to its end, and ignores its trailers.
///
/// # Errors
/// If the body is incomplete, or larger than `bytes_max`.
pub async fn read_body(mut body: Incoming, bytes_max: usize) -> io::Result<Vec<u8>> {
    // Each frame is copied at once: a list of tiny frames would take many times the limit.
    let mut bytes = Vec::new();
    while let Some(frame) = next_frame(&mut body).await {
        let frame = frame.map_err(io::Error::other)?;
        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > bytes_max {
            return Err(io::Error::other("length limit exceeded"));
        }
        bytes.extend_from_slice(&data);
    }
    Ok(bytes)
}

/// Returns the next data or the trailers of a body, or `None` at its end.
pub async fn next_frame(body: &mut Incoming) -> Option<hyper::Result<Frame<Bytes>>> {
    poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn body_must_be_complete_and_within_the_limit() {
        for (body, bytes_max, is_read) in [("abc", 3, true), ("abc", 2, false), ("ab", 3, false)] {
            let (client, mut server) = duplex(1024);
            tokio::spawn(async move {
                server.read_u8().await.unwrap();
                let response = format!("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n{body}");
                server.write_all(response.as_bytes()).await.unwrap();
            });
            let mut connection = HttpConnection::http1(client).await.unwrap();
            let response = connection.send(Request::default()).await.unwrap();
            let read = read_body(response.into_body(), bytes_max).await;
            assert_eq!(
                read.ok(),
                is_read.then(|| body.into()),
                "{body} {bytes_max}"
            );
        }
    }

    #[tokio::test]
    async fn dropped_connection_is_closed_although_its_body_is_kept() {
        let (client, mut server) = duplex(1024);
        let serving = tokio::spawn(async move {
            server.read_u8().await.unwrap();
            let head = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n";
            server.write_all(head).await.unwrap();
            server.read_to_end(&mut Vec::new()).await.unwrap();
        });
        let mut connection = HttpConnection::http1(client).await.unwrap();
        let _response = connection.send(Request::default()).await.unwrap();
        drop(connection);
        serving.await.unwrap();
    }
}
