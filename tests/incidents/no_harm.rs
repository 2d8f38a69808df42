//! The defaults do no harm: generated traffic without failures or overload is served as well as by
//! `round_robin` without protections, and weir reports nothing. The same share is served from 30
//! seconds after a pause of the backends.
//!
//! Scenarios that are written by hand share the blind spots of the rules that they test. So each
//! seed draws its own URLs, durations, polls, uploads, weights, concurrency and patience. After
//! tuning a rule, run seeds that you have not looked at.

use std::cell::RefCell;
use std::ops::Range;

use weir_fixtures::simulated::{SeededRng, for_seeds};

use super::clients::{Call, Shape, Visit};
use super::node::{Node, STICKY, around, backends};
use super::{MILLI, SECOND};
use crate::tests::site::site;
use crate::tests::world::load;

const DURATION: u64 = 40 * SECOND;

/// Round robin without protections.
const PLAIN: &str = "policy = 'round_robin'\noutlier = false";

/// Each kind of request draws one of these, so some kinds cannot be told apart.
const PATHS: [&str; 8] = [
    "/",
    "/api/items",
    "/api/search",
    "/events",
    "/files",
    "/graphql",
    "/login",
    "/reports",
];

#[derive(Debug)]
struct Mix {
    /// Requests in a second.
    rate: u64,
    weights: Vec<u64>,
    kinds: Vec<RequestKind>,
    users: u64,
    has_one_address: bool,
    is_sticky: bool,
    /// The highest utilization of a backend, in percent.
    load: u64,
}

#[derive(Debug)]
struct RequestKind {
    path: &'static str,
    behaviour: Behaviour,
    work: u64,
    not_found_percent: u64,
}

#[derive(Clone, Copy, Debug)]
enum Behaviour {
    Page,
    /// Most responses come from a cache at once.
    Cached,
    /// The response comes with the next event, or after this time.
    Poll(u64),
    Upload,
    WebSocket,
    /// The next keystroke cancels the request.
    TypeAhead,
}

#[test]
#[ignore = "takes a while"]
fn simulated_defaults_do_no_harm() {
    let report = RefCell::new(String::new());
    for_seeds("simulated_defaults", 30, |seed| {
        let mix = Mix::draw(&mut SeededRng::new(!seed));
        let node = mix.run(seed, "", None, DURATION);
        let served = node.percent(0..DURATION, Visit::is_served);
        let mut loss = 0.0;
        if served < 99.5 {
            let plain = mix.run(seed, PLAIN, None, DURATION);
            loss = plain.percent(0..DURATION, Visit::is_served) - served;
        }
        let moves = node.clients().moves.len();
        let Node {
            impaired, alarm, ..
        } = node;
        if loss > 0.5 || moves > 0 || !impaired.is_empty() || alarm.is_some() {
            *report.borrow_mut() += &format!(
                "\nWEIR_SEED={seed}: {loss:.1} points lost, {moves} sessions moved, \
                 impaired: {impaired:?}, alarm: {alarm:?}, {mix:?}"
            );
        }
    });
    let report = report.take();
    assert!(report.is_empty(), "{report}");
}

#[test]
#[ignore = "takes a while"]
fn simulated_pause_leaves_no_harm() {
    let report = RefCell::new(String::new());
    for_seeds("simulated_pause", 40, |seed| {
        let mut rng = SeededRng::new(!seed);
        let mix = Mix::draw(&mut rng);
        let pause = 15 * SECOND..(15 + one_of(&mut rng, &[3, 5, 10])) * SECOND;
        let judged = pause.end + 30 * SECOND..pause.end + 50 * SECOND;
        let served = |keys| {
            mix.run(seed, keys, Some(pause.clone()), judged.end)
                .percent(judged.clone(), Visit::is_served)
        };
        let with_defaults = served("");
        if with_defaults < 99.5 {
            let loss = served(PLAIN) - with_defaults;
            if loss > 0.5 {
                *report.borrow_mut() +=
                    &format!("\nWEIR_SEED={seed}: {loss:.1} points lost, {pause:?}, {mix:?}");
            }
        }
    });
    let report = report.take();
    assert!(report.is_empty(), "{report}");
}

/// Each of these starts the adaptive limit, although the backends are never full.
#[test]
fn clients_that_leave_make_no_request_wait() {
    type Calls = fn(&mut SeededRng) -> Call;
    let renewed_polls: Calls = |rng| Call {
        wait: 100 * SECOND,
        ..Call::page(1 + rng.below(200) as u8)
    };
    let cancelled_burst: Calls = |_| Call {
        work: 3 * SECOND,
        patience: 600 * MILLI,
        ..Call::page(250)
    };
    let slow_database: Calls = |rng| Call {
        wait: 4 * SECOND,
        ..Call::page(1 + rng.below(200) as u8)
    };
    for calls in [renewed_polls, cancelled_burst, slow_database] {
        let config = load(&site(0, "", &backends([String::new(), String::new()])));
        let mut node = Node::new(1, &config, &[200, 200]);
        node.plan(10, 0..2 * SECOND, |rng| {
            Call::page(1 + rng.below(200) as u8)
        });
        node.plan(30, 2 * SECOND..9 * SECOND, calls);
        node.run_until(9 * SECOND + 100 * MILLI);
        let servers = node.servers.iter();
        let arrived: usize = servers.map(|server| server.borrow().requests).sum();
        assert!(arrived >= node.clients().visits.len(), "{arrived}");
    }
}

fn one_of<T: Copy>(rng: &mut SeededRng, values: &[T]) -> T {
    values[rng.below(values.len() as u64) as usize]
}

impl Mix {
    fn draw(rng: &mut SeededRng) -> Mix {
        let weights: &[u64] = if rng.percent(60) {
            &[10]
        } else {
            &[1, 5, 10, 20]
        };
        let count = one_of(rng, &[2, 2, 3, 3, 5, 8, 20]);
        Mix {
            rate: one_of(rng, &[1, 3, 10, 10, 20, 50]),
            weights: (0..count).map(|_| one_of(rng, weights)).collect(),
            kinds: (0..=rng.below(6)).map(|_| RequestKind::draw(rng)).collect(),
            users: one_of(rng, &[5, 30, 100]),
            has_one_address: rng.percent(30),
            is_sticky: rng.percent(30),
            load: 10 + rng.below(40),
        }
    }

    fn run(&self, seed: u64, keys: &str, pause: Option<Range<u64>>, end: u64) -> Node {
        let sticky = if self.is_sticky { STICKY } else { "" };
        let backends = backends(
            self.weights
                .iter()
                .map(|weight| format!("weight = {weight},")),
        );
        let config = load(&site(0, "", &format!("{keys}\n{sticky}\n{backends}")));
        let work: u64 = self.kinds.iter().map(|kind| kind.work).sum();
        let needed = self.rate * work / self.kinds.len() as u64 * 100 / self.load;
        let total: u64 = self.weights.iter().sum();
        let threads = self.weights.iter().map(|weight| {
            // A few sessions are not spread by weight.
            let share = if self.is_sticky { total } else { *weight };
            8 + (needed * share / total / SECOND) as usize
        });
        let mut node = Node::new(seed, &config, &Vec::from_iter(threads));
        if self.is_sticky {
            for user in 1..=self.users {
                let call = Call {
                    path: "/welcome",
                    work: MILLI,
                    ..Call::page(user as u8)
                };
                node.plan_call(user * 5 * MILLI, call);
            }
        }
        node.plan(self.rate, SECOND..end, |rng| self.call(rng));
        if let Some(pause) = pause {
            node.run_until(pause.start);
            node.pause_until(pause.end);
        }
        node.run_until(end + 40 * SECOND);
        node
    }

    fn call(&self, rng: &mut SeededRng) -> Call {
        let kind = &self.kinds[rng.below(self.kinds.len() as u64) as usize];
        let user = 1 + rng.below(self.users) as u8;
        let mut call = Call {
            path: kind.path,
            address: if self.has_one_address { 1 } else { user },
            status: if rng.percent(kind.not_found_percent) {
                404
            } else {
                200
            },
            work: kind.work / 4 + around(rng, kind.work * 3 / 4),
            patience: 8 * kind.work + one_of(rng, &[2, 5, 30]) * SECOND,
            ..Call::page(user)
        };
        match kind.behaviour {
            Behaviour::Cached if rng.percent(70) => call.work = MILLI,
            Behaviour::Page | Behaviour::Cached => {}
            Behaviour::Poll(longest) => {
                call.wait = around(rng, longest).min(longest);
                // Some users close the page.
                call.patience = if rng.percent(10) {
                    rng.below(longest)
                } else {
                    call.patience + longest
                };
            }
            Behaviour::Upload => call.shape = Shape::Post(around(rng, 2 * SECOND)),
            Behaviour::WebSocket => call.shape = Shape::WebSocket,
            Behaviour::TypeAhead => {
                if rng.percent(75) {
                    call.patience = 50 * MILLI + rng.below(300 * MILLI);
                }
            }
        }
        call
    }
}

impl RequestKind {
    fn draw(rng: &mut SeededRng) -> RequestKind {
        let (behaviour, millis): (_, &[u64]) = match rng.below(10) {
            0..=3 => (Behaviour::Page, &[2, 10, 50, 200, 800, 3000]),
            4 => (Behaviour::Cached, &[50, 300, 1500]),
            5 | 6 => (Behaviour::Poll(one_of(rng, &[3, 10, 25]) * SECOND), &[2]),
            7 => (Behaviour::Upload, &[10, 200]),
            8 => (Behaviour::WebSocket, &[2, 50]),
            _ => (Behaviour::TypeAhead, &[50, 150, 400]),
        };
        RequestKind {
            path: one_of(rng, &PATHS),
            behaviour,
            work: one_of(rng, millis) * MILLI,
            not_found_percent: one_of(rng, &[0, 0, 0, 2, 30]),
        }
    }
}
