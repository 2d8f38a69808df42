//! Short forms for tests of one behaviour: a listener, a group `app`, and clients that ask for one
//! thing at a time on a fair network.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use weir_runtime::driver::Driver;

use crate::tests::message::Message;
use crate::tests::peers::{Act, Backend, Client, Ending, Service};
use crate::tests::rule::{Fate, Rule};
use crate::tests::world::{World, load};

pub(super) const WEB: &str = "192.0.2.1:80";

/// The setting of a group whose requests fail at once if its backends refuse connections.
pub(super) const NO_QUEUE: &str = "queue = { length_max = 0 }";

/// Longer than any response takes.
const PATIENCE: Duration = Duration::from_secs(30);

pub(super) type Caller = Rc<RefCell<Client>>;

pub(super) fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Keys that belong to the site and not to its listener.
const OF_SITE: [&str; 12] = [
    "basic_auth",
    "compression",
    "cors",
    "error_page",
    "forward_auth",
    "ignore_client_abort",
    "limits.body_bytes",
    "mirror",
    "request.",
    "response.",
    "route",
    "timeouts.body",
];

/// Returns a configuration with `count` backends and further settings: of the listener and its
/// site, and of the group.
pub(super) fn site(count: u8, settings: &str, group: &str) -> String {
    let sections = settings.find("\n[").map_or(settings.len(), |at| at + 1);
    let sections = if settings.starts_with('[') {
        0
    } else {
        sections
    };
    let (keys, sections) = settings.split_at(sections);
    let (for_site, for_listener): (Vec<&str>, Vec<&str>) = keys
        .lines()
        .partition(|line| OF_SITE.iter().any(|key| line.starts_with(key)));
    let (for_site, for_listener) = (for_site.join("\n"), for_listener.join("\n"));
    let is_tcp = for_listener.contains("protocol = \"tcp\"");
    let site = if is_tcp { "" } else { "[[site]]\n" };
    // Most tests expect each backend in turn, however fast it responds.
    let policy = if group.contains("policy = ") {
        ""
    } else {
        "policy = \"round_robin\"\n"
    };
    let mut text = format!(
        "[[listener]]\nname = \"web\"\naddress = \"{WEB}\"\n{for_listener}\n\
         {site}group = \"app\"\n{for_site}\n{sections}\n\
         [[group]]\nname = \"app\"\n{policy}{group}\n"
    );
    for number in 1..=count {
        text += &format!("[[group.backend]]\naddress = \"10.0.0.{number}:80\"\n");
    }
    text
}

/// Returns the step that sends a complete response.
pub(super) fn reply(body: &str) -> Act {
    respond(200, body)
}

pub(super) fn respond(status: u16, body: &str) -> Act {
    send(&format!(
        "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    ))
}

pub(super) fn send(text: &str) -> Act {
    Act::Send(text.as_bytes().to_vec())
}

/// Returns a request without a body.
pub(super) fn request(method: &str, target: &str) -> String {
    format!("{method} {target} HTTP/1.1\r\nHost: h\r\n\r\n")
}

pub(super) fn request_with(method: &str, target: &str, body: &str) -> String {
    let length = body.len();
    format!("{method} {target} HTTP/1.1\r\nHost: h\r\nContent-Length: {length}\r\n\r\n{body}")
}

impl World {
    /// Creates a site whose backends respond with their number and the target.
    pub(super) fn site(count: u8, listener: &str, group: &str) -> World {
        let mut world = World::new(1, Rule::FAIR);
        for number in 1..=count {
            world.backend(number, move |request, _| {
                vec![reply(&format!("{number} {}", request.target()))]
            });
        }
        world.publish(&load(&site(count, listener, group)));
        world.run_for(millis(1));
        world
    }

    /// Replaces a backend. It responds when a request is complete.
    pub(super) fn backend(
        &mut self,
        number: u8,
        mut respond: impl FnMut(&Message, usize) -> Vec<Act> + 'static,
    ) -> Rc<RefCell<Backend>> {
        let address = format!("10.0.0.{number}:80");
        let respond = Box::new(move |_: &mut _, request: &_, count| respond(request, count));
        self.serve(&address, Service::Whole, respond)
    }

    /// Connects a client that does nothing yet.
    pub(super) fn connect(&mut self) -> Caller {
        let client = self.client(WEB, Vec::new());
        self.run_for(millis(1));
        client
    }

    /// Sends bytes and waits for the next response; `None` if the connection ends without one.
    pub(super) fn ask(&mut self, client: &Caller, request: &str) -> Option<Message> {
        let number = client.borrow().talk.reader.messages.len();
        let method = request.split(' ').next().unwrap_or("").to_owned();
        client.borrow_mut().talk.reader.asked.push_back(method);
        self.go_on(client, vec![send(request)]);
        self.wait_for(client, number)
    }

    /// Waits for response `number` of a client, from 0.
    pub(super) fn wait_for(&mut self, client: &Caller, number: usize) -> Option<Message> {
        let until = self.micros() + PATIENCE.as_micros() as u64;
        while self.micros() < until {
            let message = client.borrow().talk.reader.messages.get(number).cloned();
            let message = message.filter(|message| message.is_whole);
            if message.is_some() || ending(client).is_some() {
                return message;
            }
            self.run_for(Duration::from_micros(200));
        }
        panic!("neither a response nor an end");
    }

    /// Sends a GET over a new connection; returns status and body.
    pub(super) fn get(&mut self, target: &str) -> (u16, String) {
        self.fetch(&request("GET", target))
    }

    pub(super) fn fetch(&mut self, request: &str) -> (u16, String) {
        let client = self.connect();
        let response = self.ask(&client, request).expect("a response");
        self.go_on(&client, vec![Act::Close]);
        self.run_for(millis(1));
        (response.status(), text(&response))
    }

    /// Returns method and target of every request that a backend got.
    pub(super) fn seen_by(&self, number: u8) -> Vec<String> {
        let backend = self.backends[&backend_address(number)].borrow();
        let line = |request: &Message| format!("{} {}", request.method(), request.target());
        backend.requests().map(line).collect()
    }

    /// Makes a backend refuse connections.
    pub(super) fn refuse(&mut self, number: u8) {
        self.decide(number, Fate::Refused);
    }

    /// Decides what happens to further connections to a backend.
    pub(super) fn decide(&mut self, number: u8, fate: Fate) {
        self.network().decide(backend_address(number), fate);
    }

    /// Returns the number of sockets the worker has open, besides listening ones.
    pub(super) fn open_links(&self) -> usize {
        let network = self.network();
        let held = network.links.iter().filter(|link| link.socket.is_held());
        held.count()
    }

    /// Returns how often the worker began to connect to a backend.
    pub(super) fn attempts_at(&self, number: u8) -> usize {
        let network = self.network();
        let attempts = network
            .links
            .iter()
            .filter(|link| link.address == backend_address(number));
        attempts.count()
    }

    /// Returns the number of buffers in use.
    pub(super) fn buffers(&mut self) -> usize {
        self.worker()
            .data_plane
            .cx
            .conns
            .driver
            .buffers()
            .outstanding()
    }

    /// Returns the number of connections that a backend got.
    pub(super) fn backend_connections(&self, number: u8) -> usize {
        self.backends[&backend_address(number)].borrow().talks.len()
    }
}

fn backend_address(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 80).into()
}

pub(super) fn text(message: &Message) -> String {
    String::from_utf8_lossy(&message.body).into_owned()
}

/// Returns how the worker ended a client's connection, if it did.
pub(super) fn ending(client: &Caller) -> Option<Ending> {
    client.borrow().talk.ending
}
