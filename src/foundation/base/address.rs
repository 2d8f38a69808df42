//! Addresses of listeners and backends: an IP address with a port, or a unix socket.
//!
//! Every client has an IP address: all clients that connect to unix sockets have [`UNIX_CLIENT`].

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Maximum length of the path of a unix socket. The kernel has room for one byte more, the final
/// zero.
pub const UNIX_PATH_BYTES_MAX: usize = 107;

/// The beginning of a unix socket's address, as in nginx. By itself it stands for [`UNIX_CLIENT`].
pub const UNIX: &str = "unix:";

/// The address of clients that connect to a unix socket. No other client has it.
pub const UNIX_CLIENT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The IP address of a client as text; [`UNIX`] for [`UNIX_CLIENT`].
#[derive(Clone, Copy, Debug)]
pub struct ShownClient(pub IpAddr);

/// The address of a listener or a backend.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Address {
    Ip(SocketAddr),
    /// A unix socket on this machine.
    Unix(UnixPath),
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UnixPath(Arc<str>);

// An address takes no more memory than a `SocketAddr`, although a few have a path.
const _: () = assert!(size_of::<Address>() == size_of::<SocketAddr>());

impl UnixPath {
    /// Returns `None` if the path is too long, empty, or contains a zero.
    #[must_use]
    pub fn new(path: &str) -> Option<UnixPath> {
        let is_sound = (1..=UNIX_PATH_BYTES_MAX).contains(&path.len()) && !path.contains('\0');
        is_sound.then(|| UnixPath(path.into()))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Address {
    /// Returns the IP address and port; `None` for a unix socket.
    #[must_use]
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self {
            Address::Ip(address) => Some(*address),
            Address::Unix(_) => None,
        }
    }

    /// Returns the IP address; for a unix socket, the loopback address.
    #[must_use]
    pub fn ip(&self) -> IpAddr {
        match self {
            Address::Ip(address) => address.ip(),
            Address::Unix(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }

    /// Returns the port; 0 for a unix socket.
    #[must_use]
    pub fn port(&self) -> u16 {
        match self {
            Address::Ip(address) => address.port(),
            Address::Unix(_) => 0,
        }
    }

    /// Changes the port. A unix socket is replaced by that port of this machine.
    pub fn set_port(&mut self, port: u16) {
        match self {
            Address::Ip(address) => address.set_port(port),
            Address::Unix(_) => *self = SocketAddr::new(self.ip(), port).into(),
        }
    }

    /// Returns the value of `Host` for requests that have none. For a unix socket it is
    /// `localhost`, as in nginx.
    #[must_use]
    pub fn host(&self) -> String {
        match self {
            // Host cannot contain the scope of an IPv6 address.
            Address::Ip(address) => SocketAddr::new(address.ip(), address.port()).to_string(),
            Address::Unix(_) => "localhost".to_owned(),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Address {
        Address::Ip(address)
    }
}

impl PartialEq<SocketAddr> for Address {
    fn eq(&self, other: &SocketAddr) -> bool {
        matches!(self, Address::Ip(address) if address == other)
    }
}

impl fmt::Display for ShownClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == UNIX_CLIENT.ip() {
            f.write_str(UNIX)
        } else {
            self.0.to_canonical().fmt(f)
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Ip(address) => address.fmt(f),
            Address::Unix(path) => write!(f, "{UNIX}{}", path.as_str()),
        }
    }
}

impl FromStr for Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Address, &'static str> {
        let address = match text.strip_prefix(UNIX) {
            Some(path) => UnixPath::new(path).map(Address::Unix),
            None => text.parse().ok().map(Address::Ip),
        };
        address.ok_or("not an address")
    }
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Address, D::Error> {
        let text = String::deserialize(from)?;
        text.parse().map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_they_are_written() {
        for text in ["127.0.0.1:80", "[::1]:80", "unix:/run/app.sock"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        let long = "x".repeat(UNIX_PATH_BYTES_MAX);
        assert_eq!(UnixPath::new(&long).unwrap().as_str(), long);
        for text in [
            "",
            "unix:",
            "unix:a\0b",
            "127.0.0.1",
            &format!("unix:{long}x"),
        ] {
            assert!(text.parse::<Address>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn other_ports_of_a_unix_socket_are_on_this_machine() {
        let mut address: Address = "unix:/run/app.sock".parse().unwrap();
        assert_eq!((address.port(), &*address.host()), (0, "localhost"));
        address.set_port(9777);
        assert_eq!(address.to_string(), "127.0.0.1:9777");
    }
}
