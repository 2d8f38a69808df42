//! The usual HTTP check, which needs only the status of an HTTP/1.1 response over plain TCP.
//!
//! A full client would start a task and allocate its buffers and channels for each check. Most of
//! the remaining cost is that of packets, of which two are saved here, as in HAProxy.

use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use httparse::{ParserConfig, Response, Status};
use rustix::net::sockopt;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use weir_base::limits::CHECK_HEAD_BYTES_MAX;
use weir_host::http_client::HttpStream;

/// Maximum number of header fields in a response.
const FIELDS_MAX: usize = 100;

/// Maximum number of reads. After each, the head is parsed again.
const READS_MAX: usize = 1000;

struct CheckResponse {
    status: StatusCode,
    head_bytes: usize,
    /// True if the body has arrived with the head, and the backend closes the connection.
    is_complete: bool,
}

/// Opens a connection whose handshake is completed by the request.
pub(super) async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    let _ = sockopt::set_tcp_quickack(&socket, false);
    socket.connect(address).await
}

/// Sends a request without a body, and returns the status of the final response if that is valid.
pub(super) async fn status(mut stream: TcpStream, request: Request<Body>) -> Option<StatusCode> {
    let response = exchange(&mut stream, request).await?;
    // A backend that is still writing, or waits for another request, might log a reset.
    if response.is_complete {
        let _ = sockopt::set_socket_linger(&stream, Some(Duration::ZERO));
    }
    Some(response.status)
}

async fn exchange(stream: &mut impl HttpStream, request: Request<Body>) -> Option<CheckResponse> {
    let mut bytes = Vec::with_capacity(8192);
    write_head(&request, &mut bytes);
    stream.write_all(&bytes).await.ok()?;
    bytes.clear();
    let mut start = 0;
    for _ in 0..READS_MAX {
        if bytes.len() >= CHECK_HEAD_BYTES_MAX || stream.read_buf(&mut bytes).await.ok()? == 0 {
            return None;
        }
        while let Status::Complete(response) = parse_head(&bytes[start..])? {
            let status = response.status;
            if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
                return Some(response);
            }
            start += response.head_bytes;
        }
    }
    None
}

fn write_head(request: &Request<Body>, to: &mut Vec<u8>) {
    let target = request
        .uri()
        .path_and_query()
        .map_or("/", |target| target.as_str());
    for part in [request.method().as_str(), " ", target, " HTTP/1.1\r\n"] {
        to.extend_from_slice(part.as_bytes());
    }
    for (name, value) in request.headers() {
        for part in [name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"] {
            to.extend_from_slice(part);
        }
    }
    to.extend_from_slice(b"\r\n");
}

/// Returns `None` if the head is malformed.
fn parse_head(bytes: &[u8]) -> Option<Status<CheckResponse>> {
    let mut fields = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut head = Response::new(&mut []);
    let parsed =
        ParserConfig::default().parse_response_with_uninit_headers(&mut head, bytes, &mut fields);
    let Status::Complete(head_bytes) = parsed.ok()? else {
        return Some(Status::Partial);
    };
    let has_field = |name: &str, value: &str| {
        head.headers.iter().any(|field| {
            field.name.eq_ignore_ascii_case(name)
                && field.value.eq_ignore_ascii_case(value.as_bytes())
        })
    };
    Some(Status::Complete(CheckResponse {
        status: StatusCode::from_u16(head.code?).ok()?,
        head_bytes,
        is_complete: has_field("connection", "close")
            && has_field("content-length", &(bytes.len() - head_bytes).to_string()),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn status_is_that_of_the_first_complete_final_head() {
        let endless = "HTTP/1.1 100 Continue\r\n\r\n".repeat(10_000) + "HTTP/1.1 200 OK\r\n\r\n";
        for (response, expected) in [
            ("HTTP/1.0 204\r\n\r\n", Some(204)),
            (
                "HTTP/1.1 103 Hints\r\n\r\nHTTP/1.1 503 No\r\nA: b\r\n\r\nbody",
                Some(503),
            ),
            ("HTTP/1.1 200 OK\r\nA: b\r\n", None),
            ("SSH-2.0\r\n\r\n", None),
            (&endless, None),
        ] {
            let mut stream =
                tokio::io::join(io::Cursor::new(response.to_owned()), tokio::io::sink());
            let found = exchange(&mut stream, Request::new(Body::empty())).await;
            assert_eq!(found.map(|response| response.status.as_u16()), expected);
        }
    }
}
