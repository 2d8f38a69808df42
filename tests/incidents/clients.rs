//! Clients that send each request over a connection of its own, and note what they receive.

use std::collections::BTreeMap;

use weir_http::h2::{Connection, Http2Settings, Room, StreamEvent, head_end};

use super::servers::{CONTINUE, header};
use super::{MILLI, SECOND};
use crate::tests::network::{End, LinkId, Network, Notice, Peer};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Get,
    /// The last byte of its body follows after this time.
    Post(u64),
    /// A POST whose body follows after 100 (Continue).
    Expecting,
    Grpc,
    /// A gRPC call that sends one message, and keeps its stream open.
    Duplex,
    WebSocket,
}

/// A request, with what a working backend does for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) shape: Shape,
    pub(super) path: &'static str,
    /// Each user has a cookie of its own.
    pub(super) user: u8,
    /// The last byte of the client's address.
    pub(super) address: u8,
    pub(super) status: u16,
    /// The time for which it occupies a thread of its backend, and the time that it then waits.
    pub(super) work: u64,
    pub(super) wait: u64,
    pub(super) patience: u64,
    /// How often the client tries again.
    pub(super) retries: u8,
}

impl Call {
    /// Returns a quick GET of a user who waits for two seconds.
    pub(super) fn page(user: u8) -> Call {
        Call {
            shape: Shape::Get,
            path: "/",
            user,
            address: user,
            status: 200,
            work: 30 * MILLI,
            wait: 0,
            patience: 2 * SECOND,
            retries: 0,
        }
    }

    fn text(&self, cookie: &str) -> String {
        let Call {
            path,
            status,
            work,
            wait,
            user,
            ..
        } = self;
        let body = |kind| {
            let body = format!("{{\"prompt\":\"{}\"}}", format!("{user:04}").repeat(20));
            format!(
                "content-type: application/{kind}\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            )
        };
        let (method, rest) = match self.shape {
            Shape::Get => ("GET", "\r\n".to_owned()),
            Shape::Post(_) => ("POST", body("json")),
            Shape::Expecting => ("POST", format!("expect: 100-continue\r\n{}", body("json"))),
            Shape::Grpc => ("POST", body("grpc")),
            Shape::Duplex => (
                "POST",
                "content-type: application/grpc\r\ntransfer-encoding: chunked\r\n\r\n2\r\n{}\r\n"
                    .to_owned(),
            ),
            Shape::WebSocket => (
                "GET",
                "connection: upgrade\r\nupgrade: websocket\r\n\r\n".to_owned(),
            ),
        };
        format!(
            "{method} {path} HTTP/1.1\r\nhost: h\r\nx-script: {status} {work} {wait}\r\n\
             cookie: {cookie}\r\n{rest}"
        )
    }
}

/// One try of a call, as its client has seen it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    pub(super) call: Call,
    pub(super) sent: u64,
    pub(super) ended: Option<u64>,
    /// `None` without a complete response. A gRPC status is translated.
    pub(super) status: Option<u16>,
    pub(super) backend: Option<usize>,
}

impl Visit {
    pub(super) fn is_served(&self) -> bool {
        self.status.is_some_and(|status| status < 500)
    }
}

#[derive(Default)]
pub(super) struct Clients {
    pub(super) visits: Vec<Visit>,
    /// The calls that are to be tried again.
    pub(super) retries: Vec<Call>,
    /// How often each user's cookie was replaced.
    pub(super) moves: BTreeMap<u8, usize>,
    /// The cookies of each user, by name.
    cookies: BTreeMap<u8, BTreeMap<String, String>>,
    open: BTreeMap<LinkId, OpenVisit>,
}

struct OpenVisit {
    position: usize,
    http2: Option<Connection>,
    is_uploading: bool,
    /// The part of the request that waits for 100 (Continue).
    withheld: Vec<u8>,
    response: String,
}

impl Clients {
    pub(super) fn begin(&mut self, network: &mut Network, link: LinkId, call: Call) {
        network.links[link]
            .address
            .set_ip([198, 51, 100, call.address].into());
        let cookies = match self.cookies.get(&call.user) {
            Some(jar) => Vec::from_iter(jar.values().map(String::as_str)).join("; "),
            None => "a=b".to_owned(),
        };
        let mut bytes = call.text(&cookies).into_bytes();
        let withheld = match call.shape {
            Shape::Expecting => bytes.split_off(head_end(&bytes).unwrap()),
            _ => Vec::new(),
        };
        let http2 = matches!(call.shape, Shape::Grpc | Shape::Duplex).then(|| {
            let text = std::mem::take(&mut bytes);
            let mut http2 = Connection::client(Http2Settings::default(), "http", &mut bytes);
            let stream = http2.open().unwrap();
            assert_eq!(http2.send(stream, &text, &mut bytes), text.len());
            http2
        });
        let (is_uploading, delay) = match call.shape {
            Shape::Post(upload @ 1..) => (true, upload),
            _ => (false, call.patience),
        };
        network.send(link, &bytes[..bytes.len() - usize::from(is_uploading)]);
        network.timer(link, delay);
        let open = OpenVisit {
            position: self.visits.len(),
            http2,
            is_uploading,
            withheld,
            response: String::new(),
        };
        self.open.insert(link, open);
        self.visits.push(Visit {
            call,
            sent: network.clock.micros(),
            ended: None,
            status: None,
            backend: None,
        });
    }

    fn end(&mut self, network: &mut Network, link: LinkId) {
        let open = self.open.remove(&link).unwrap();
        let visit = &mut self.visits[open.position];
        visit.ended = Some(network.clock.micros());
        visit.status = open.status();
        visit.backend = header(&open.response, "x-backend").map(|number| number.parse().unwrap());
        let call = visit.call;
        let response = open.response.replace("Set-Cookie", "set-cookie");
        let mut has_moved = false;
        for cookie in response
            .lines()
            .filter_map(|line| header(line, "set-cookie"))
        {
            let (name, _) = cookie.split_once('=').unwrap();
            let jar = self.cookies.entry(call.user).or_default();
            let old = jar.insert(name.to_owned(), cookie.to_owned());
            has_moved |= old.is_some_and(|old| old != cookie);
        }
        if has_moved {
            *self.moves.entry(call.user).or_default() += 1;
        }
        if !visit.is_served()
            && let Some(retries) = call.retries.checked_sub(1)
        {
            self.retries.push(Call { retries, ..call });
        }
        if visit.status == Some(101) {
            network.timer(link, SECOND);
        } else {
            network.close(link, End::Peer, false);
        }
    }
}

impl OpenVisit {
    /// Takes bytes from weir, and returns whether nothing more is to be expected.
    fn receive(&mut self, mut bytes: &[u8]) -> bool {
        let Some(http2) = &mut self.http2 else {
            self.response.push_str(str::from_utf8(bytes).unwrap());
            return self.status().is_some();
        };
        let mut room = Room::default();
        while let Some(event) = http2
            .receive(&mut bytes, 0, &mut room, &mut Vec::new())
            .unwrap()
        {
            match event {
                StreamEvent::Message { bytes, .. } => {
                    self.response.push_str(str::from_utf8(bytes).unwrap())
                }
                StreamEvent::Reset { .. } => return true,
                StreamEvent::GoAway { .. } | StreamEvent::WindowOpened { .. } => {}
            }
        }
        self.status().is_some()
    }

    fn status(&self) -> Option<u16> {
        if self.http2.is_some() {
            return Some(match header(&self.response, "grpc-status")? {
                "0" => 200,
                "5" => 404,
                _ => 500,
            });
        }
        let status = self.response.get(9..12)?.parse().unwrap();
        (status >= 400 || self.response.ends_with('!')).then_some(status)
    }
}

impl Peer for Clients {
    fn notice(&mut self, network: &mut Network, link: LinkId, notice: Notice) {
        let Some(open) = self.open.get_mut(&link) else {
            if network.links[link].peer_open {
                network.close(link, End::Peer, false);
            }
            return;
        };
        match notice {
            Notice::Connected => {}
            Notice::Bytes(bytes) if bytes.starts_with(&CONTINUE[..12]) => {
                network.send(link, &open.withheld);
            }
            Notice::Bytes(bytes) => {
                if open.receive(&bytes) {
                    self.end(network, link);
                }
            }
            Notice::Timer if open.is_uploading => {
                open.is_uploading = false;
                network.send(link, b"}");
                network.timer(link, self.visits[open.position].call.patience);
            }
            Notice::Timer | Notice::Ended | Notice::Reset => self.end(network, link),
        }
    }
}
