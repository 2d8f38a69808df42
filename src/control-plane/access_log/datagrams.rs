//! Access log lines as datagrams: to a syslog daemon (RFC 5424, over UDP as in RFC 5426 or over its
//! unix socket), or as plain text to a UDP port.
//!
//! Each datagram holds one line, because receivers treat a datagram as a message. Sending never
//! blocks: a line that the socket does not accept at once is dropped and counted. After a restart
//! of the daemon, the next batch connects again.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::net::UnixDatagram;

use weir_config::LogReceiver;
use weir_runtime::clock::unix_micros;
use weir_telemetry::access_log::timestamp::Timestamp;

use super::sink::WriteResult;

/// Severity of every line: informational (RFC 5424, table 2).
const SEVERITY: u8 = 6;

/// Longest host name in a header (RFC 5424, section 6).
const HOST_CHARS_MAX: usize = 255;

/// Settings of the syslog header in front of each line.
#[derive(Clone, Debug)]
pub struct Syslog {
    /// Number of the facility, 0 to 23.
    pub facility: u8,
}

enum LogSocket {
    Udp(UdpSocket),
    Unix(UnixDatagram),
}

pub(super) struct Datagrams {
    receiver: LogReceiver,
    socket: Option<LogSocket>,
    /// Parts of the syslog header before and after the timestamp; `None` for plain lines.
    header: Option<(String, String)>,
    stamp: Timestamp,
    message: Vec<u8>,
}

impl Datagrams {
    pub(super) fn open(receiver: LogReceiver, syslog: Option<Syslog>) -> io::Result<Datagrams> {
        let header = syslog.map(|syslog| {
            let priority = syslog.facility * 8 + SEVERITY;
            let host = host_name();
            let process = std::process::id();
            (
                format!("<{priority}>1 "),
                format!(" {host} weir {process} access - "),
            )
        });
        Ok(Datagrams {
            socket: Some(LogSocket::connect(&receiver)?),
            receiver,
            header,
            stamp: Timestamp::default(),
            message: Vec::new(),
        })
    }

    /// Sends each line of the batch.
    pub(super) fn write(&mut self, batch: &[u8]) -> WriteResult {
        let mut written = WriteResult::default();
        if self.socket.is_none() {
            self.socket = LogSocket::connect(&self.receiver).ok();
        }
        let now = unix_micros();
        for line in batch.split_inclusive(|byte| *byte == b'\n') {
            match self.send(line, now) {
                Ok(bytes) => {
                    written.lines += 1;
                    written.bytes += bytes as u64;
                }
                Err(error) => {
                    written.lost += 1;
                    if is_gone(&error) {
                        self.socket = None;
                    }
                    written.error = Some(error);
                }
            }
        }
        written
    }

    fn send(&mut self, line: &[u8], now_unix_micros: u64) -> io::Result<usize> {
        let Some(socket) = &self.socket else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let Some((before, behind)) = &self.header else {
            return socket.send(line);
        };
        let message = &mut self.message;
        message.clear();
        message.extend_from_slice(before.as_bytes());
        message.extend_from_slice(self.stamp.rfc3339(now_unix_micros));
        message.push(b'.');
        let micros = 1_000_000 + now_unix_micros % 1_000_000;
        message.extend_from_slice(&itoa::Buffer::new().format(micros).as_bytes()[1..]);
        message.push(b'Z');
        message.extend_from_slice(behind.as_bytes());
        message.extend_from_slice(line.trim_ascii_end());
        socket.send(message)
    }
}

/// Reports whether the receiver has closed its unix socket.
fn is_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::NotConnected
    )
}

impl LogSocket {
    fn connect(receiver: &LogReceiver) -> io::Result<LogSocket> {
        Ok(match receiver {
            LogReceiver::Udp(address) => {
                let any = match address {
                    SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
                    SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
                };
                let socket = UdpSocket::bind(any)?;
                socket.connect(address)?;
                socket.set_nonblocking(true)?;
                LogSocket::Udp(socket)
            }
            LogReceiver::Unix(path) => {
                let socket = UnixDatagram::unbound()?;
                socket.connect(path)?;
                socket.set_nonblocking(true)?;
                LogSocket::Unix(socket)
            }
        })
    }

    fn send(&self, message: &[u8]) -> io::Result<usize> {
        match self {
            // The socket reports the error of an earlier datagram once, instead of sending this
            // one. So send this one again.
            LogSocket::Udp(socket) => match socket.send(message) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    socket.send(message)
                }
                done => done,
            },
            LogSocket::Unix(socket) => socket.send(message),
        }
    }
}

/// Returns the name of this machine, limited to the characters allowed in a header.
fn host_name() -> String {
    let system = rustix::system::uname();
    let name: String = system
        .nodename()
        .to_string_lossy()
        .chars()
        .filter(char::is_ascii_graphic)
        .take(HOST_CHARS_MAX)
        .collect();
    if name.is_empty() {
        "-".to_owned()
    } else {
        name
    }
}
