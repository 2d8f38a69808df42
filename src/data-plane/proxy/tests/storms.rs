//! Reconnect storms: all clients log in at once, and try again when they have waited too long.

use std::cell::Cell;
use std::rc::Rc;

use crate::tests::auto_limit::{AUTO_WITH_ONE_CLIENT, cap_the_only_client};
use crate::tests::peers::{Act, Service};
use crate::tests::rule::Rule;
use crate::tests::site::{Caller, WEB, millis};
use crate::tests::startup::{connect_packet, startup};
use crate::tests::world::{World, load};

const CLIENTS: u64 = 160;
const PATIENCE_MICROS: u64 = 2_000_000;
const AUTO: &str = "requests_max = 'auto'";

const PASSWORD_REQUEST: &[u8] = b"R\0\0\0\x08\0\0\0\x03";

#[derive(Clone, Copy, Debug, PartialEq)]
enum LoginKind {
    Mqtt,
    /// The backend asks for a password at once, and then takes its time.
    Postgresql,
    WebSocket,
}

enum DeviceState {
    Pausing { until: u64 },
    Waiting { client: Caller, until: u64 },
}

struct Storm {
    world: World,
    kind: LoginKind,
    /// The time of the world, for its backend.
    now: Rc<Cell<u64>>,
    timeouts: u64,
}

#[test]
fn storm_ends_by_itself() {
    for kind in [LoginKind::Mqtt, LoginKind::Postgresql, LoginKind::WebSocket] {
        let mut storm = Storm::new(kind, AUTO, one_at_a_time());
        assert_eq!(storm.run(20), 0, "{kind:?}");
    }
}

#[test]
fn storm_lasts_without_the_limit() {
    let mut storm = Storm::new(LoginKind::Mqtt, "", one_at_a_time());
    assert!(storm.run(20) > 100);
}

#[test]
fn backend_that_is_slow_but_not_full_loses_no_client() {
    let mut storm = Storm::new(LoginKind::Mqtt, AUTO, |_| 1_000_000);
    assert_eq!((storm.run(2), storm.timeouts), (0, 0));
}

#[test]
fn client_that_sends_no_password_soon_loses_its_slot() {
    let mut storm = Storm::new(LoginKind::Postgresql, AUTO_WITH_ONE_CLIENT, |_| 60_000_000);
    cap_the_only_client(&storm.world);
    let clients = [(); 2].map(|()| storm.connect());
    let challenged = || {
        clients
            .iter()
            .filter(|client| bytes_of(client) == PASSWORD_REQUEST)
            .count()
    };
    storm.world.run_for(millis(50));
    assert_eq!(challenged(), 1);
    storm.world.run_for(millis(150));
    assert_eq!(challenged(), 2);
}

/// Returns how long a login takes that arrives at a given time, if each needs 50 ms.
fn one_at_a_time() -> impl FnMut(u64) -> u64 {
    let mut busy_until = 0;
    move |now| {
        busy_until = now.max(busy_until) + 50_000;
        busy_until - now
    }
}

impl Storm {
    fn new(
        kind: LoginKind,
        keys: &str,
        mut login_micros: impl FnMut(u64) -> u64 + 'static,
    ) -> Self {
        let mut world = World::new(1, Rule::FAIR);
        let (service, listener) = match kind {
            LoginKind::Mqtt => (Service::Plain, "protocol = 'mqtt'"),
            LoginKind::Postgresql => (Service::Plain, "protocol = 'postgresql'"),
            LoginKind::WebSocket => (Service::Whole, "[[site]]"),
        };
        let now = Rc::new(Cell::new(0));
        let clock = Rc::clone(&now);
        let respond = Box::new(move |_: &mut _, _: &_, _| {
            let mut acts = vec![
                Act::Wait(login_micros(clock.get())),
                Act::Send(kind.acceptance().to_vec()),
            ];
            match kind {
                LoginKind::Mqtt => {}
                LoginKind::Postgresql => acts.insert(0, Act::Send(PASSWORD_REQUEST.to_vec())),
                LoginKind::WebSocket => acts.push(Act::Tunnel),
            }
            acts
        });
        world.serve("10.0.0.1:80", service, respond);
        world.publish(&load(&format!(
            "[[listener]]\nname = 'web'\naddress = '{WEB}'\n{listener}\ngroup = 'servers'\n\
             [[group]]\nname = 'servers'\nbackends = '10.0.0.1:80'\n{keys}"
        )));
        world.run_for(millis(1));
        Storm {
            world,
            kind,
            now,
            timeouts: 0,
        }
    }

    /// Returns the number of clients that are not logged in after this time.
    fn run(&mut self, seconds: u64) -> usize {
        let mut devices = Vec::from_iter((0..CLIENTS).map(|_| DeviceState::Pausing { until: 0 }));
        for _ in 0..100 * seconds {
            self.now.set(self.world.micros());
            devices.retain_mut(|device| !self.is_logged_in(device));
            self.world.run_for(millis(10));
        }
        devices.len()
    }

    /// Lets a device take its next step, and returns whether it has completed its login.
    fn is_logged_in(&mut self, device: &mut DeviceState) -> bool {
        let now = self.world.micros();
        match device {
            DeviceState::Pausing { until } if now >= *until => {
                *device = DeviceState::Waiting {
                    client: self.connect(),
                    until: now + PATIENCE_MICROS,
                };
            }
            DeviceState::Pausing { .. } => {}
            DeviceState::Waiting { client, until } => {
                let received = bytes_of(client);
                if self.kind.is_accepted(&received) {
                    return true;
                }
                if now >= *until {
                    self.world.go_on(client, vec![Act::Close]);
                    self.timeouts += 1;
                    let pause = 500_000 + self.timeouts * 618_034 % 1_000_000;
                    *device = DeviceState::Pausing { until: now + pause };
                } else if received == PASSWORD_REQUEST && client.borrow().talk.sent_at.len() == 1 {
                    let password = Act::Send(b"p\0\0\0\x06x\0".to_vec());
                    self.world.go_on(client, vec![password]);
                }
            }
        }
        false
    }

    fn connect(&mut self) -> Caller {
        let first = match self.kind {
            LoginKind::Mqtt => connect_packet(4, "device"),
            LoginKind::Postgresql => startup("shop"),
            LoginKind::WebSocket => {
                b"GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n"
                    .to_vec()
            }
        };
        let client = self.world.client(WEB, vec![Act::Send(first)]);
        client.borrow_mut().talk.reader.tunnel();
        client
    }
}

impl LoginKind {
    fn acceptance(self) -> &'static [u8] {
        match self {
            LoginKind::Mqtt => b"\x20\x02\0\0",
            LoginKind::Postgresql => b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I",
            LoginKind::WebSocket => {
                b"HTTP/1.1 101 Switching Protocols\r\n\
                  connection: upgrade\r\nupgrade: websocket\r\n\r\n"
            }
        }
    }

    fn is_accepted(self, received: &[u8]) -> bool {
        match self {
            LoginKind::Mqtt | LoginKind::Postgresql => received.ends_with(self.acceptance()),
            LoginKind::WebSocket => received.starts_with(b"HTTP/1.1 101"),
        }
    }
}

fn bytes_of(client: &Caller) -> Vec<u8> {
    let client = client.borrow();
    let first = client.talk.reader.messages.first();
    first.map_or_else(Vec::new, |message| message.body.clone())
}
