//! Backends with one thread per connection. They fail only if a test makes them wait.
//!
//! A response has the name of the backend, the nonce of the request and its body. A WebSocket
//! returns each message. A POST that arrives twice gets a wrong response the second time.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use crate::connection::{frame, read_frame};
use crate::support::Wire;
use crate::support::websocket::accept_for;

/// Longer than weir keeps an idle connection, so that a backend never closes one under a request.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// The nonces of the POSTs that any backend has received.
static POSTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Starts a backend that listens until the process exits. It calls `work` with the nonce of each
/// request before it responds.
pub fn start(at: IpAddr, name: String, work: impl Fn(&str) + Send + Sync + 'static) -> SocketAddr {
    let work = Arc::new(work);
    let listener = TcpListener::bind((at, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        while let Ok((stream, _)) = listener.accept() {
            let name = name.clone();
            let work = Arc::clone(&work);
            thread::spawn(move || serve(Wire::new(stream), &name, &*work));
        }
    });
    address
}

fn serve(mut wire: Wire, name: &str, work: &dyn Fn(&str)) {
    wire.patient_for(IDLE_MAX);
    while let Ok(request) = wire.read_request() {
        if let Some(key) = request.field("sec-websocket-key") {
            wire.try_send(format!(
                "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
                 Sec-WebSocket-Accept: {}\r\n\r\n",
                accept_for(key)
            ));
            while let Ok(message) = read_frame(&mut wire) {
                wire.try_send(frame(&[name.as_bytes(), &message].concat(), false));
            }
            return;
        }
        let nonce = request.field("x-nonce").unwrap_or_default();
        work(nonce);
        let is_repeated = !request.body.is_empty() && !POSTED.lock().unwrap().insert(nonce.into());
        let name = if is_repeated { "a repeated POST" } else { name };
        let body = [name.as_bytes(), nonce.as_bytes(), &request.body].concat();
        let length = body.len();
        let (framing, end) = if request.body.len() % 2 == 1 {
            let framing = format!("Transfer-Encoding: chunked\r\n\r\n{length:x}");
            (framing, "\r\n0\r\n\r\n")
        } else {
            (format!("Content-Length: {length}\r\n"), "")
        };
        let head = format!("HTTP/1.1 200 OK\r\n{framing}\r\n");
        wire.try_send([head.as_bytes(), &body, end.as_bytes()].concat());
    }
}
