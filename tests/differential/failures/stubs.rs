//! Backends that fail in one way each, and whose checks need not show it.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread;

use socket2::{Domain, Socket, Type};

use crate::request::Head;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StubFault {
    None,
    Refuses,
    /// Closes the connection after it has read a request.
    Closes,
    Hangs,
    /// Responds with 503.
    Unavailable,
}

#[derive(Clone, Copy, Debug)]
pub struct StubBehavior {
    pub fault: StubFault,
    /// The status and the body of `/health`.
    pub health: (u16, &'static str),
    /// True if `/health` fails without a PROXY header.
    pub needs_proxy_header: bool,
    /// The number of [`padding`] headers in a response.
    pub padding: usize,
}

/// A backend that accepts connections until it is dropped.
pub struct FailingStub {
    socket: Arc<Socket>,
}

impl FailingStub {
    /// Starts a backend. For each request for `/app/NUMBER`, it sends that number and `index`.
    pub fn start(
        address: SocketAddr,
        index: usize,
        behavior: StubBehavior,
        attempts: Sender<(usize, usize)>,
    ) -> FailingStub {
        let socket = Arc::new(Socket::new(Domain::IPV4, Type::STREAM, None).unwrap());
        socket.set_reuse_address(true).unwrap();
        socket.bind(&address.into()).unwrap();
        if behavior.fault != StubFault::Refuses {
            socket.listen(128).unwrap();
            let listener = Arc::clone(&socket);
            thread::spawn(move || {
                while let Ok((stream, _)) = listener.accept() {
                    let attempts = attempts.clone();
                    thread::spawn(move || behavior.serve(&stream.into(), index, &attempts));
                }
            });
        }
        FailingStub { socket }
    }
}

impl Drop for FailingStub {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

impl StubBehavior {
    fn serve(
        self,
        mut stream: &TcpStream,
        index: usize,
        attempts: &Sender<(usize, usize)>,
    ) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let has_proxy_header = reader.fill_buf()?.starts_with(b"PROXY ");
        if has_proxy_header {
            reader.skip_until(b'\n')?;
        }
        while let Some(head) = Head::read(&mut reader) {
            let path = head.second_word().split('?').next().unwrap();
            let Some(number) = path.strip_prefix("/app/") else {
                let is_found = path == "/health" && (has_proxy_header || !self.needs_proxy_header);
                let (status, body) = if is_found { self.health } else { (404, "none") };
                let response = format!("HTTP/1.1 {status} X\r\nContent-Length: 4\r\n\r\n{body}");
                return stream.write_all(response.as_bytes());
            };
            let _ = attempts.send((number.parse().unwrap(), index));
            let status = match self.fault {
                StubFault::None => 200,
                StubFault::Unavailable => 503,
                StubFault::Hangs => continue,
                StubFault::Closes | StubFault::Refuses => break,
            };
            let mut response = format!("HTTP/1.1 {status} X\r\nContent-Length: 0\r\n");
            for (name, value) in padding(self.padding) {
                response += &format!("{name}: {value}\r\n");
            }
            stream.write_all((response + "\r\n").as_bytes())?;
        }
        Ok(())
    }
}

/// Returns headers of almost 4 KB each.
pub fn padding(count: usize) -> impl Iterator<Item = (String, String)> {
    (0..count).map(|number| (format!("X-Pad-{number}"), "a".repeat(3900)))
}
