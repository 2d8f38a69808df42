//! Requests, written byte for byte, and the hostile variations that all generators share.

use std::fmt::{self, Write as _};
use std::io::{BufRead, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use weir_fixtures::simulated::SeededRng;

use crate::pick;
use crate::process::PATIENCE;

/// The addresses that requests come from.
pub const CLIENTS: [Ipv4Addr; 3] = [
    Ipv4Addr::LOCALHOST,
    Ipv4Addr::new(127, 0, 1, 5),
    Ipv4Addr::new(127, 0, 2, 9),
];

/// An HTTP/1.1 request without a body.
#[derive(Clone)]
pub struct TestRequest {
    pub client: Ipv4Addr,
    pub method: &'static str,
    pub target: String,
    /// All headers, including `Host`.
    pub headers: Vec<(String, String)>,
}

/// The head of a request or response.
#[derive(Debug)]
pub struct Head {
    pub first_line: String,
    /// Headers in their order, with names in lower case.
    pub headers: Vec<(String, String)>,
}

impl TestRequest {
    /// Returns the response, or `None` if the proxy closes the connection instead.
    pub fn send(&self, proxy: SocketAddr) -> Option<Head> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        // Sockets in TIME_WAIT would use up the ports in a long run.
        socket.set_linger(Some(Duration::ZERO)).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket
            .bind(&SocketAddr::from((self.client, 0)).into())
            .unwrap();
        socket.connect(&proxy.into()).ok()?;
        let mut stream = TcpStream::from(socket);
        let mut text = format!("{} {} HTTP/1.1\r\n", self.method, self.target);
        for (name, value) in &self.headers {
            write!(text, "{name}: {value}\r\n").unwrap();
        }
        text += "\r\n";
        stream.write_all(text.as_bytes()).ok()?;
        Head::read(&mut BufReader::new(stream))
    }

    /// Returns the request, followed by the unambiguous ones that a proxy might take it for.
    pub fn readings(&self) -> Vec<TestRequest> {
        let mut all = vec![self.clone()];
        let mut path = decoded(self.path()).replace("/./", "/").replace("//", "/");
        if path.ends_with("/.") {
            path.pop();
        }
        if path != self.path() && path.chars().all(|c| c.is_ascii_graphic()) {
            let target = self.target.replacen(self.path(), &path, 1);
            all.push(TestRequest {
                target,
                ..self.clone()
            });
        }
        for name in ["host", "x-mode", "x-role", "cookie"] {
            let sent = self.values(name).join(",");
            let values = match name {
                "host" => vec![
                    sent.split(':')
                        .next()
                        .unwrap()
                        .trim_end_matches('.')
                        .to_lowercase(),
                ],
                _ => sent
                    .split([',', ';'])
                    .map(|value| value.trim_matches([' ', '"']).replace(" = ", "=%20"))
                    .collect(),
            };
            for other in all.clone() {
                for value in values.iter().filter(|value| **value != sent) {
                    let mut reading = other.clone();
                    reading
                        .headers
                        .retain(|(own, _)| !own.eq_ignore_ascii_case(name));
                    reading.headers.push((name.to_owned(), value.clone()));
                    all.push(reading);
                }
            }
        }
        all
    }

    /// Returns the target without its query.
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap()
    }

    pub fn query(&self) -> Option<&str> {
        self.target.split_once('?').map(|(_, query)| query)
    }

    /// Returns the values of a header, whose name may be in any case.
    pub fn values(&self, name: &str) -> Vec<&str> {
        values_of(&self.headers, name)
    }
}

impl fmt::Display for TestRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} {:?} from {}",
            self.method, self.target, self.headers, self.client
        )
    }
}

impl Head {
    pub fn read(reader: &mut impl BufRead) -> Option<Head> {
        let mut lines = reader
            .split(b'\n')
            .map_while(Result::ok)
            .map(|line| String::from_utf8_lossy(&line).trim_end().to_owned());
        let first_line = lines.next()?;
        let headers = lines
            .take_while(|line| !line.is_empty())
            .filter_map(|line| {
                let (name, value) = line.split_once(':')?;
                Some((name.to_ascii_lowercase(), value.trim().to_owned()))
            })
            .collect();
        Some(Head {
            first_line,
            headers,
        })
    }

    /// Returns the target of a request, or the status of a response.
    pub fn second_word(&self) -> &str {
        self.first_line.split(' ').nth(1).unwrap_or_default()
    }

    pub fn values(&self, name: &str) -> Vec<&str> {
        values_of(&self.headers, name)
    }
}

fn values_of<'h>(headers: &'h [(String, String)], name: &str) -> Vec<&'h str> {
    let named = headers
        .iter()
        .filter(|(own, _)| own.eq_ignore_ascii_case(name));
    named.map(|(_, value)| &**value).collect()
}

/// Returns a spelling of `path` that a proxy or a backend might read differently.
pub fn hostile_path(rng: &mut SeededRng, path: &str) -> String {
    let slashes: Vec<usize> = path.match_indices('/').map(|(index, _)| index).collect();
    let (before, after) = path.split_at(pick(rng, &slashes));
    let after = &after[1..];
    match rng.below(6) {
        0 => format!("{before}/{}", after.to_ascii_uppercase()),
        1 => match after.bytes().next() {
            Some(byte) => format!("{before}/%{byte:02x}{}", &after[1..]),
            None => format!("{path}%2F"),
        },
        2 | 3 => {
            let separators = [
                "//", "/./", "/x/../", "/%2e/", "/%2e%2e/", "/%2F", "/;/", "/\\",
            ];
            format!("{before}{}{after}", pick(rng, &separators))
        }
        _ => {
            let endings = [
                "/",
                "/.",
                "%0a",
                "%00",
                "%20",
                "%3f",
                "%2Fb",
                "%2Bb",
                "%25",
                ";x=1",
                ".",
                "+",
                "%c3%a4",
                "\u{e4}",
                "/https://cdn.test/a.png",
            ];
            format!("{path}{}", pick(rng, &endings))
        }
    }
}

/// Returns a query in which `name` has `value`, or seems to have it.
pub fn hostile_query(rng: &mut SeededRng, name: &str, value: &str) -> String {
    let upper = name.to_ascii_uppercase();
    match rng.below(12) {
        0 => format!("{upper}={value}"),
        1 => format!("{name}=other&{name}={value}"),
        2 => format!("{name}={value}&{name}=other"),
        3 => format!("x=1;{name}={value}"),
        4 => format!("{name}={value};x=1"),
        5 => format!("%{:02x}{}={value}", name.as_bytes()[0], &name[1..]),
        6 => format!("{name}=%{:02x}{}", value.as_bytes()[0], &value[1..]),
        7 => format!("{name}&{name}={value}"),
        8 => format!("{name}="),
        9 => format!("x{name}={value}"),
        10 => format!("x=?{name}={value}"),
        _ => format!("{name}={}", value.to_ascii_uppercase()),
    }
}

/// Returns header lines in which `name` has `value`, or seems to have it.
pub fn hostile_header(rng: &mut SeededRng, name: &str, value: &str) -> Vec<(String, String)> {
    let values = match rng.below(9) {
        0 => vec![format!("other, {value}")],
        1 => vec![format!("{value} ,other")],
        2 => vec!["other".to_owned(), value.to_owned()],
        3 => vec![value.to_owned(), "other".to_owned()],
        4 => vec![format!("\"other, {value}, more\"")],
        5 => vec![value.to_ascii_uppercase()],
        6 => vec![String::new()],
        7 => return vec![(name.replace('-', "_"), value.to_owned())],
        _ => return vec![(name.to_ascii_uppercase(), format!("{value}x"))],
    };
    values
        .into_iter()
        .map(|value| (name.to_owned(), value))
        .collect()
}

/// Decodes escapes until none is left.
pub fn decoded(text: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    let mut index = 0;
    while index + 2 < bytes.len() {
        let digits = str::from_utf8(&bytes[index + 1..index + 3]).unwrap_or_default();
        match u8::from_str_radix(digits, 16) {
            Ok(byte) if bytes[index] == b'%' => drop(bytes.splice(index..index + 3, [byte])),
            _ => index += 1,
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
