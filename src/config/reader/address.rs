//! Addresses: of listeners (IP address and port, or unix socket), of backends (also host name and
//! port), and the source addresses of connections.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;
use weir_base::address::{Address, UNIX, UNIX_CLIENT, UNIX_PATH_BYTES_MAX, UnixPath};

use super::declare::{Field, Names, Shown};
use super::fields::parse;
use super::macros::{one_of, strings};
use super::problem::Reader;
use super::secrets::sensitive::Sensitive;
use super::text::{host_name, reject};
use super::units::Complaint;
use super::value::Value;

one_of! {
    #[derive(Eq, Hash)]
    pub enum BackendAddress {
        /// IP address and port, host name and port, or the path of a unix socket on this machine,
        /// such as "unix:/run/app.sock". If a backend has a unix socket, checks and agents with a
        /// port of their own connect to 127.0.0.1.
        Host(HostAddress) = "address", as backend, like "127.0.0.1:9001";
        /// Instead of an address: the name of SRV records. Each address of a target becomes a
        /// backend, with the port and weight of the record (0 counts as 1) and the id
        /// "target:port". Of the targets that have an address, those with the lowest priority
        /// number get the traffic, and each further priority is a backup for those before it.
        Service(Arc<str>) = "srv", as service, like "_http._tcp.example.org";
    }
}

/// A host and a port. For a backend also a unix socket.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum HostAddress {
    /// A host name to be resolved (lower case), and a port.
    Name {
        /// Includes the final dot, if one was written.
        host: Arc<str>,
        port: u16,
    },
    /// An address that needs no resolver.
    Socket(Address),
}

/// An IP network in CIDR notation, such as `10.0.0.0/8`, or a single address. The address of
/// [`UNIX_CLIENT`] is written as `unix:`, as in nginx.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Network {
    /// An address in the network.
    pub address: IpAddr,
    /// Length of the prefix; 32 or 128 for a single address.
    pub bits: u8,
}

/// A URL such as `http://host:port/path` or `https://host/path`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpUrl {
    pub is_tls: bool,
    /// The host, with the port if one was written.
    pub authority: Arc<str>,
    pub path: Sensitive,
}

strings! {
    Address: listen_address, Address::to_string, SocketAddr::from(([0; 4], 0)).into();
    HostAddress: host_address, HostAddress::to_string,
        HostAddress::Socket(SocketAddr::from(([0; 4], 0)).into());
    Network: network, Network::to_string, Network { address: IpAddr::from([0; 4]), bits: 32 };
}

impl BackendAddress {
    /// Parses the value of the key `address`.
    #[must_use]
    pub fn parse_host(text: &str) -> Option<BackendAddress> {
        backend(text).ok().map(BackendAddress::Host)
    }

    /// Parses the value of the key `srv`.
    #[must_use]
    pub fn parse_service(text: &str) -> Option<BackendAddress> {
        service(text).ok().map(BackendAddress::Service)
    }
}

impl HttpUrl {
    /// Returns `None` unless the string is a URL with a host and a path. Only one with `https` may
    /// omit the port.
    #[must_use]
    pub fn parse(text: &str) -> Option<HttpUrl> {
        let (scheme, rest) = text.split_once("://")?;
        let (authority, path) = rest.split_at(rest.find('/')?);
        let url = HttpUrl {
            is_tls: scheme == "https",
            authority: authority.into(),
            path: path.into(),
        };
        let (host, port) = url.host_and_port();
        let has_host = !host.is_empty() && !host.contains('@');
        let is_visible = rest.bytes().all(|byte| byte.is_ascii_graphic());
        (scheme == url.scheme() && port > 0 && has_host && is_visible).then_some(url)
    }

    #[must_use]
    pub fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }

    /// Returns the URL with its secret.
    #[must_use]
    pub fn expose(&self) -> String {
        format!("{}://{}{}", self.scheme(), self.authority, &*self.path)
    }

    /// Returns the host, without the brackets of an IPv6 address, and the port.
    #[must_use]
    pub fn host_and_port(&self) -> (&str, u16) {
        let (host, port) = match self.authority.rsplit_once(':') {
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().unwrap_or(0)),
            _ => (&*self.authority, if self.is_tls { 443 } else { 0 }),
        };
        (host.trim_matches(['[', ']']), port)
    }
}

impl Field for HttpUrl {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        let mut url = parse(value, http_url, reader)?;
        let origin = u16::try_from(value.text()?.len() - url.path.len()).unwrap_or(u16::MAX);
        let start = value.secret_start.map(|start| start.saturating_sub(origin));
        url.path = Sensitive::new(Arc::clone(url.path.expose()), start);
        Some(url)
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        Some(Shown::text(if names.hides_secrets {
            self.to_string()
        } else {
            self.expose()
        }))
    }

    fn placeholder() -> Self {
        HttpUrl::default()
    }
}

/// Hides the secret in the path or the query.
impl fmt::Display for HttpUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}{}",
            self.scheme(),
            self.authority,
            self.path.shown()
        )
    }
}

impl Network {
    /// Reports whether all addresses of `other` are in this network. The clients of unix sockets
    /// belong to no larger network.
    #[must_use]
    pub fn covers(&self, other: &Network) -> bool {
        if other.is_unix() {
            return self == other;
        }
        IpNet::new(self.address, self.bits)
            .is_ok_and(|own| self.bits <= other.bits && own.contains(&other.address))
    }

    /// Reports whether it stands for the clients of unix sockets.
    pub(crate) fn is_unix(&self) -> bool {
        self.bits == 32 && self.address == UNIX_CLIENT.ip()
    }
}

impl fmt::Display for BackendAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BackendAddress::Host(address) => address.fmt(f),
            BackendAddress::Service(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostAddress::Name { host, port } => write!(f, "{host}:{port}"),
            HostAddress::Socket(address) => address.fmt(f),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.address, self.bits) {
            (address, 32) if address == UNIX_CLIENT.ip() => f.write_str(UNIX),
            (IpAddr::V4(address), 32) => address.fmt(f),
            (IpAddr::V6(address), 128) => address.fmt(f),
            (address, bits) => write!(f, "{address}/{bits}"),
        }
    }
}

/// Reports whether two listen addresses overlap, so that a packet could match both. IPv6 sockets
/// are IPv6 only, so `[::]` and `0.0.0.0` do not overlap.
pub(crate) fn overlap(left: &Address, right: &Address) -> bool {
    let (Address::Ip(left), Address::Ip(right)) = (left, right) else {
        return left == right;
    };
    let a = left.ip().to_canonical();
    let b = right.ip().to_canonical();
    let any = a.is_unspecified() || b.is_unspecified();
    left.port() == right.port() && (a == b || (any && a.is_ipv4() == b.is_ipv4()))
}

fn listen_address(text: &str) -> Result<Address, Complaint> {
    match unix_socket(text)? {
        Some(address) => Ok(address),
        None => listen(text).map(Address::Ip),
    }
}

/// Parses an IP address and port to listen on.
pub(crate) fn listen(text: &str) -> Result<SocketAddr, Complaint> {
    match SocketAddr::from_str(text) {
        Ok(address) if address.port() == 0 => reject("has port 0", "write a port from 1 to 65535"),
        Ok(address) => Ok(address),
        Err(_) => reject("is not an IP address and port", listen_fix(text)),
    }
}

/// Parses an address to send to.
pub(crate) fn receiver(text: &str) -> Result<SocketAddr, Complaint> {
    match SocketAddr::from_str(text) {
        Ok(address) if address.port() != 0 => Ok(address),
        _ => reject(
            "is not an IP address with a port",
            "write an address with a port, such as \"10.0.0.1:9000\"",
        ),
    }
}

fn http_url(text: &str) -> Result<HttpUrl, Complaint> {
    let fix = "write it with its port and path, such as \"http://10.0.0.5:8080/path\"";
    HttpUrl::parse(text).map_or_else(|| reject("is not an http URL", fix), Ok)
}

/// Parses the name of the SRV records that define backends. It need not begin with underscores:
/// Consul also resolves plain names.
fn service(text: &str) -> Result<Arc<str>, Complaint> {
    const FIX: &str = "write a name without a port, such as \"_http._tcp.example.org\"";
    let name = host_name(text).map_err(|what| (what, FIX.to_owned()))?;
    let dot = if text.ends_with('.') { "." } else { "" };
    Ok(format!("{name}{dot}").into())
}

/// Parses the address of a client or proxy, or a network of them.
pub(crate) fn network(text: &str) -> Result<Network, Complaint> {
    const FIX: &str = "write an IP address, or a network such as \"10.0.0.0/8\"";
    if text == UNIX {
        let address = UNIX_CLIENT.ip();
        return Ok(Network { address, bits: 32 });
    }
    let network = unmapped(prefix(text, FIX)?);
    if network.address.is_unspecified() && network.bits > 0 {
        let all = if network.address.is_ipv4() {
            "0.0.0.0/0"
        } else {
            "::/0"
        };
        return reject(
            "is not the address of a client",
            format!("write {all:?} for all"),
        );
    }
    Ok(network)
}

/// Parses a network in a file. Unlike [`network`], it accepts 0.0.0.0/8, with which public block
/// lists begin.
pub(crate) fn listed_network(text: &str) -> Option<Network> {
    prefix(text, "").ok().map(unmapped)
}

/// Returns a network of IPv4 addresses written as IPv6 (::ffff:10.0.0.0/104) as one of IPv4,
/// because the addresses of clients are compared as IPv4.
fn unmapped(network: Network) -> Network {
    let mapped = match network.address {
        IpAddr::V6(address) => address.to_ipv4_mapped(),
        IpAddr::V4(_) => None,
    };
    match (mapped, network.bits.checked_sub(96)) {
        (Some(address), Some(bits)) => Network {
            address: address.into(),
            bits,
        },
        _ => network,
    }
}

fn prefix(text: &str, fix: &str) -> Result<Network, Complaint> {
    let (address, bits) = match text.split_once('/') {
        Some((address, bits)) => (address, Some(bits)),
        None => (text, None),
    };
    let Ok(address) = IpAddr::from_str(address) else {
        return reject("is neither an IP address nor a prefix", fix);
    };
    let width = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.map_or(Ok(width), u8::from_str);
    match bits.ok().filter(|bits| *bits <= width) {
        Some(bits) => Ok(Network { address, bits }),
        None => reject("has an invalid prefix length", fix),
    }
}

/// Parses the source address of connections, or a prefix.
pub(crate) fn source(text: &str) -> Result<Network, Complaint> {
    /// Maximum size of a source network, in host bits. Each address has its own source ports, so
    /// 65,536 addresses are enough for any machine.
    const HOST_BITS_MAX: u8 = 16;
    const FIX: &str = "write an IP address of this machine, or a prefix such as \"10.0.0.0/28\"";
    let Network { address, bits } = prefix(text, FIX)?;
    if address.is_unspecified() || address.is_multicast() {
        return reject("cannot be a source address", FIX);
    }
    let width = if address.is_ipv4() { 32 } else { 128 };
    if width - bits > HOST_BITS_MAX {
        let least = width - HOST_BITS_MAX;
        let fix = format!("write a prefix of at least {least} bits");
        return reject("covers too many addresses", fix);
    }
    Ok(Network { address, bits })
}

fn listen_fix(text: &str) -> String {
    let port = text
        .rsplit(':')
        .next()
        .and_then(|port| port.parse::<u16>().ok())
        .filter(|port| *port > 0);
    if let (Ok(ip), true) = (IpAddr::from_str(text), text.contains(['.', ':'])) {
        return add_port(ip, text);
    }
    match (port, text.strip_suffix(':').is_none()) {
        (Some(port), true) if text.starts_with("localhost") => {
            format!("write \"127.0.0.1:{port}\" or \"[::1]:{port}\"")
        }
        (Some(port), true) => format!("write \"0.0.0.0:{port}\" or \"[::]:{port}\""),
        _ => "write it like \"0.0.0.0:80\" or \"[::]:80\"".to_owned(),
    }
}

/// Suggests a port for `ip`; `text` may be an IPv6 address with a port but without brackets.
fn add_port(ip: IpAddr, text: &str) -> String {
    let fix = format!("add the port: \"{}\"", SocketAddr::new(ip, 80));
    let split = text
        .rsplit_once(':')
        .map(|(host, port)| format!("[{host}]:{port}"));
    match split.filter(|split| SocketAddr::from_str(split).is_ok()) {
        Some(split) => format!("write \"{split}\", or {fix}"),
        None => fix,
    }
}

pub(crate) fn backend(text: &str) -> Result<HostAddress, Complaint> {
    match unix_socket(text)? {
        Some(address) => Ok(HostAddress::Socket(address)),
        None => host_address(text),
    }
}

/// Parses the address of a unix socket; returns `None` for other addresses.
fn unix_socket(text: &str) -> Result<Option<Address>, Complaint> {
    let Some(path) = text.strip_prefix(UNIX) else {
        // A path alone, or as HAProxy writes it.
        let path = text.strip_prefix("unix@").unwrap_or(text);
        return if path.starts_with('/') {
            reject("is not an address", format!("write \"unix:{path}\""))
        } else {
            Ok(None)
        };
    };
    // Paths are parts of metrics, logs and URLs, so only characters that need no quoting are
    // allowed.
    if !path.starts_with('/')
        || path.starts_with("//")
        || !path
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/-_.+:@".contains(&byte))
    {
        return reject(
            "is not the address of a unix socket",
            "write its whole path, of letters, digits and /-_.+:@, as in \"unix:/run/app.sock\"",
        );
    }
    let Some(socket) = UnixPath::new(path) else {
        let what = format!("has a path of {} bytes", path.len());
        let fix = format!("use a shorter one: Linux allows {UNIX_PATH_BYTES_MAX}");
        return reject(what, fix);
    };
    Ok(Some(Address::Unix(socket)))
}

/// Parses an IP address and port, or a host name and port.
pub(crate) fn host_address(text: &str) -> Result<HostAddress, Complaint> {
    const EXAMPLES: &str =
        "write it like \"127.0.0.1:9001\", \"[::1]:9001\" or \"app.internal:80\"";
    if let Ok(address) = SocketAddr::from_str(text) {
        if address.port() == 0 {
            return reject("has port 0", "write a port from 1 to 65535");
        }
        if address.ip().is_unspecified() {
            let fix = format!(
                "write \"127.0.0.1:{}\" if the backend is on this machine",
                address.port()
            );
            return reject("is not an address to connect to", fix);
        }
        return Ok(HostAddress::Socket(address.into()));
    }
    if let Ok(ip) = IpAddr::from_str(text) {
        return reject("has no port", add_port(ip, text));
    }
    if let Some((scheme, rest)) = text.split_once("://") {
        let authority = rest.split('/').next().unwrap_or(rest);
        let port = if authority.contains(':') { "" } else { ":80" };
        return match scheme {
            "http" | "ws" | "tcp" => reject("is a URL", format!("write \"{authority}{port}\"")),
            "https" | "wss" | "grpcs" => {
                reject("is a URL, but TLS is configured in [group.tls]", EXAMPLES)
            }
            "grpc" | "h2c" => reject("is a URL, but HTTP/2 is set by [group.http2]", EXAMPLES),
            "fastcgi" | "fcgi" | "uwsgi" | "scgi" | "ajp" => reject(
                format!("needs {scheme}, which weir does not speak"),
                "run an HTTP server in front of the application, and write that server's address",
            ),
            _ => reject("is a URL", EXAMPLES),
        };
    }
    let Some((host, port)) = text.rsplit_once(':') else {
        return reject(
            "has no port",
            host_name(text).map_or(EXAMPLES.to_owned(), |_| {
                format!("add the port: \"{text}:80\"")
            }),
        );
    };
    if host.contains([':', '[', ']']) {
        return reject("is not an address", EXAMPLES);
    }
    // `parse` alone would accept a sign, as in `+80`.
    let digits = port.bytes().all(|byte| byte.is_ascii_digit());
    let port = port.parse::<u16>().ok().filter(|port| digits && *port > 0);
    let Some(port) = port else {
        return reject("has no valid port", "write a port from 1 to 65535");
    };
    let name = host_name(host).map_err(|what| (what, EXAMPLES.to_owned()))?;
    // A final dot keeps the resolver from trying search domains, so it stays.
    let dot = if host.ends_with('.') { "." } else { "" };
    let host = Arc::from(format!("{name}{dot}"));
    Ok(HostAddress::Name { host, port })
}
