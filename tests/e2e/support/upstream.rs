//! Backends in threads: a well-behaved HTTP server whose responses come from a closure, or a script
//! that controls a connection and sends any bytes.
//!
//! Every request head read here is checked by the canonical-form oracle; a violation, or a panic in
//! a script, fails the test when the upstream is dropped.

use std::collections::HashMap;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};

use super::message::{Head, Message};
use super::port::Port;
use super::wire::{Broken, Wire};
use super::{canon, eventually};

/// A backend.
pub struct Upstream {
    port: Port,
    shared: Arc<Shared>,
    listener: TcpListener,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    accepted: usize,
    open: HashMap<usize, TcpStream>,
    requests: Vec<Message>,
    forgotten: usize,
    complaints: Vec<String>,
}

/// Maximum number of requests kept for inspection; the others are only counted.
const REQUESTS_KEPT: usize = 10_000;

/// A connection as a script sees it.
pub struct Connection {
    wire: Wire,
    shared: Arc<Shared>,
    /// 0 for the first connection this upstream accepted, and so on.
    pub number: usize,
}

impl Deref for Connection {
    type Target = Wire;

    fn deref(&self) -> &Wire {
        &self.wire
    }
}

impl DerefMut for Connection {
    fn deref_mut(&mut self) -> &mut Wire {
        &mut self.wire
    }
}

impl Connection {
    /// Reads the next request, or returns why there is none.
    pub fn try_request(&mut self) -> Result<Message, Broken> {
        let request = self.wire.read_request()?;
        let mut state = self.shared.state.lock().unwrap();
        state
            .complaints
            .extend(canon::judge(&request.head.raw).violations);
        if state.requests.len() < REQUESTS_KEPT {
            let mut kept = request.clone();
            kept.body.truncate(1 << 20);
            state.requests.push(kept);
        } else {
            state.forgotten += 1;
        }
        Ok(request)
    }

    /// Reads the next request.
    #[track_caller]
    pub fn request(&mut self) -> Message {
        match self.try_request() {
            Ok(request) => request,
            Err(broken) => panic!("no request on connection {}: {broken:?}", self.number),
        }
    }

    /// Reads only the head of the next request, or returns why there is none; its body stays
    /// unread.
    pub fn try_request_head(&mut self) -> Result<Head, Broken> {
        let head = self.wire.read_head()?;
        let violations = canon::judge(&head.raw).violations;
        self.shared
            .state
            .lock()
            .unwrap()
            .complaints
            .extend(violations);
        Ok(head)
    }

    /// Reads only the head of the next request; its body stays unread.
    #[track_caller]
    pub fn request_head(&mut self) -> Head {
        match self.try_request_head() {
            Ok(head) => head,
            Err(broken) => panic!("no request on connection {}: {broken:?}", self.number),
        }
    }

    /// Returns the bare connection, for example to reset it.
    pub fn into_wire(self) -> Wire {
        self.wire
    }
}

/// A response of the well-behaved server.
pub struct ServerResponse {
    bytes: Vec<u8>,
    delay: Duration,
    close: bool,
}

impl ServerResponse {
    /// Returns a 200 with this text.
    pub fn text(body: impl AsRef<str>) -> ServerResponse {
        ServerResponse::new(200, "", body.as_ref().as_bytes())
    }

    /// Returns any status, extra header lines (each with its CRLF) and a body with its length.
    pub fn new(status: u16, fields: &str, body: &[u8]) -> ServerResponse {
        let length = body.len();
        let head = format!("HTTP/1.1 {status} Any\r\nContent-Length: {length}\r\n{fields}\r\n");
        ServerResponse::raw([head.as_bytes(), body].concat())
    }

    /// Returns exactly these bytes.
    pub fn raw(bytes: impl Into<Vec<u8>>) -> ServerResponse {
        ServerResponse {
            bytes: bytes.into(),
            delay: Duration::ZERO,
            close: false,
        }
    }

    /// Delays the response.
    pub fn after(mut self, delay: Duration) -> ServerResponse {
        self.delay = delay;
        self
    }

    /// Closes the connection after the response.
    pub fn then_close(mut self) -> ServerResponse {
        self.close = true;
        self
    }
}

impl Upstream {
    /// Starts an HTTP server that keeps connections alive.
    pub fn http(response: impl Fn(&Message) -> ServerResponse + Send + Sync + 'static) -> Upstream {
        Upstream::http_at(Port::fresh(), response)
    }

    /// Starts an HTTP server on a known port, for backends that die and are restarted.
    pub fn http_at(
        port: Port,
        response: impl Fn(&Message) -> ServerResponse + Send + Sync + 'static,
    ) -> Upstream {
        Upstream::scripted_at(port, move |mut connection| {
            // A pool may keep a connection much longer than one step of a test takes.
            connection.patient_for(Duration::from_secs(900));
            while let Ok(request) = connection.try_request() {
                let response = response(&request);
                thread::sleep(response.delay);
                let mut bytes = response.bytes;
                if request.method() == "HEAD" {
                    let end = super::wire::find(&bytes, b"\r\n\r\n").unwrap() + 4;
                    bytes.truncate(end);
                }
                if !connection.try_send(bytes) || response.close {
                    return;
                }
            }
        })
    }

    /// Starts an HTTP server that responds to every request with its name.
    pub fn named(name: &'static str) -> Upstream {
        Upstream::http(move |_| ServerResponse::text(name))
    }

    /// Starts an HTTP server that responds with its name at `address`, or returns `None` if that is
    /// in use.
    pub fn named_at(name: &str, address: &str) -> Option<Upstream> {
        let name = name.to_owned();
        let port = Port::at(address.parse().unwrap())?;
        Some(Upstream::http_at(port, move |_| {
            ServerResponse::text(&name)
        }))
    }

    /// Runs `script` in a thread of its own for every connection.
    pub fn scripted(script: impl Fn(Connection) + Send + Sync + 'static) -> Upstream {
        Upstream::scripted_at(Port::fresh(), script)
    }

    /// Runs `script` for every connection, like [`Upstream::scripted`], but on a known port.
    pub fn scripted_at(
        port: Port,
        script: impl Fn(Connection) + Send + Sync + 'static,
    ) -> Upstream {
        let listener = listen(port.address());
        let shared = Arc::new(Shared::default());
        let (accepting, owner) = (listener.try_clone().unwrap(), Arc::clone(&shared));
        let script = Arc::new(script);
        thread::spawn(move || {
            while let Ok((stream, _)) = accepting.accept() {
                let (script, shared) = (Arc::clone(&script), Arc::clone(&owner));
                let number = shared.enter(&stream);
                thread::spawn(move || {
                    let wire = Wire::new(stream);
                    let mine = Arc::clone(&shared);
                    let connection = Connection {
                        wire,
                        shared: mine,
                        number,
                    };
                    let ended = catch_unwind(AssertUnwindSafe(|| script(connection)));
                    shared.leave(number, ended.err().map(|panic| describe(&*panic)));
                });
            }
        });
        Upstream {
            port,
            shared,
            listener,
        }
    }

    /// The address it listens on.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Returns the port of the server, so that a test can start another one there later.
    pub fn port(&self) -> Port {
        self.port.clone()
    }

    /// The number of connections accepted so far.
    pub fn accepted(&self) -> usize {
        self.shared.state.lock().unwrap().accepted
    }

    /// The number of open connections.
    pub fn open(&self) -> usize {
        self.shared.state.lock().unwrap().open.len()
    }

    /// Returns the requests received so far, in the order they were completed.
    pub fn requests(&self) -> Vec<Message> {
        self.shared.state.lock().unwrap().requests.clone()
    }

    /// The number of requests received so far.
    pub fn request_count(&self) -> usize {
        let state = self.shared.state.lock().unwrap();
        state.requests.len() + state.forgotten
    }

    /// Returns the only request received so far.
    #[track_caller]
    pub fn only_request(&self) -> Message {
        let requests = self.requests();
        assert_eq!(requests.len(), 1, "requests: {:?}", starts(&requests));
        requests[0].clone()
    }

    /// Waits until `count` requests were received.
    #[track_caller]
    pub fn wait_for_requests(&self, count: usize) {
        eventually(&format!("{count} requests upstream"), || {
            self.request_count() >= count
        });
    }

    /// Waits until no connection is open.
    #[track_caller]
    pub fn wait_until_idle(&self) {
        eventually("all upstream connections closed", || self.open() == 0);
    }

    /// Closes every open connection, as a restarting backend does, and keeps listening.
    pub fn close_connections(&self) {
        for stream in self.shared.state.lock().unwrap().open.values() {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    /// Resets every open connection when this upstream is dropped.
    pub fn drop_by_reset(self) {
        for stream in self.shared.state.lock().unwrap().open.values() {
            let _ = SockRef::from(stream).set_linger(Some(Duration::ZERO));
        }
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        let _ = SockRef::from(&self.listener).shutdown(Shutdown::Both);
        self.close_connections();
        let complaints = std::mem::take(&mut self.shared.state.lock().unwrap().complaints);
        if !thread::panicking() {
            assert!(
                complaints.is_empty(),
                "upstream {}: {complaints:#?}",
                self.address()
            );
        }
    }
}

impl Shared {
    fn enter(&self, stream: &TcpStream) -> usize {
        let mut state = self.state.lock().unwrap();
        let number = state.accepted;
        state.accepted += 1;
        state.open.insert(number, stream.try_clone().unwrap());
        number
    }

    fn leave(&self, number: usize, complaint: Option<String>) {
        let mut state = self.state.lock().unwrap();
        state.open.remove(&number);
        state.complaints.extend(complaint);
    }
}

/// Listens at an address reserved by a [`Port`].
pub fn listen(address: SocketAddr) -> TcpListener {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_reuse_address(true).unwrap();
    socket.set_reuse_port(true).unwrap();
    socket.bind(&address.into()).unwrap();
    socket.listen(1024).unwrap();
    socket.into()
}

fn describe(panic: &(dyn std::any::Any + Send)) -> String {
    match (panic.downcast_ref::<String>(), panic.downcast_ref::<&str>()) {
        (Some(text), _) => format!("script: {text}"),
        (_, Some(text)) => format!("script: {text}"),
        _ => "script panicked".to_owned(),
    }
}

fn starts(requests: &[Message]) -> Vec<&str> {
    requests
        .iter()
        .map(|request| request.start.as_str())
        .collect()
}
