//! Compares the proxies when backends fail, with checks, TCP, affinity and large heads.
//!
//! The two choose backends in different orders, so a whole run is compared instead of each request:
//! whether clients are served, which backends get requests, whether a POST is repeated, and whether
//! clients keep their backend.

mod configs;
mod stubs;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::time::Duration;
use std::{fs, thread};

use weir_fixtures::simulated::SeededRng;

use self::stubs::{FailingStub, StubBehavior, StubFault, padding};
use crate::imported::ImportResult;
use crate::port::Port;
use crate::process::Running;
use crate::request::TestRequest;
use crate::{haproxy, nginx, pick, seeds};

/// A run mostly waits for checks and timeouts.
const RUNS_AT_ONCE: usize = 8;

type ConfigGenerator = fn(&mut SeededRng, &Situation, SocketAddr) -> String;

/// The backends and the clients of a seed.
#[derive(Debug)]
pub struct Situation {
    is_tcp: bool,
    affinity: Affinity,
    stubs: Vec<StubBehavior>,
    method: &'static str,
    /// The number of [`padding`] headers in a request.
    padding: usize,
    query_bytes: usize,
    /// A factor for the time that checks and responses get.
    patience: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Affinity {
    None,
    Address,
    Cookie,
}

/// For each request, whether it was served, and the backends that got it.
#[derive(Debug)]
struct RunOutcome(Vec<(bool, Vec<usize>)>);

/// What weir does, unlike the original.
#[derive(Clone, Copy, Debug)]
enum Deviation {
    ServesFewer,
    ServesMore,
    Uses(usize),
    SkipsBackend,
    RepeatsPost,
    SendsPostOnce,
    MovesClients,
}

#[test]
#[ignore = "needs haproxy"]
fn imported_haproxy_fails_only_as_reported() {
    compare(configs::haproxy, haproxy::command);
}

#[test]
#[ignore = "needs nginx with the module stream"]
fn imported_nginx_fails_only_as_reported() {
    compare(configs::nginx, nginx::command);
}

fn compare(generate: ConfigGenerator, command: fn(&Path) -> Command) {
    let seeds = Mutex::new(seeds(8));
    let next_seed = || seeds.lock().unwrap().next();
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..RUNS_AT_ONCE {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    // On a busy machine, checks settle late and good backends time out.
                    let result = run_seed(seed, 1, generate, command).or_else(|_| {
                        sender
                            .send(Ok(["(run again with more time)"].into()))
                            .unwrap();
                        run_seed(seed, 4, generate, command)
                    });
                    sender.send(result).unwrap();
                }
            });
        }
    });
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    let mut findings = String::new();
    for result in results.try_iter() {
        match result {
            Ok(notes) if notes.is_empty() => *counts.entry("(the same)").or_default() += 1,
            Ok(notes) => {
                for note in notes {
                    *counts.entry(note).or_default() += 1;
                }
            }
            Err(finding) => findings += &finding,
        }
    }
    println!("seeds by the note that reports their difference: {counts:#?}");
    assert!(findings.is_empty(), "unreported differences:\n{findings}");
}

/// Returns the notes that report the differences, or describes one that has no note.
fn run_seed(
    seed: u64,
    patience: u32,
    generate: ConfigGenerator,
    command: fn(&Path) -> Command,
) -> Result<BTreeSet<&'static str>, String> {
    let rng = &mut SeededRng::new(seed);
    let situation = Situation::new(rng, patience);
    let port = Port::fresh();
    let listen = port.address();
    let config = generate(rng, &situation, listen);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("original");
    fs::write(&file, &config).unwrap();
    let context = format!("seed {seed}\n{situation:?}\n{config}");
    let mut imported = ImportResult::of(&file, &context);
    // No backend restarts here, so waiting for that would only take time.
    imported.set_in_groups("queue.restart_timeout = \"100ms\"");
    let (sender, attempts) = mpsc::channel();
    let _stubs: Vec<_> = situation
        .stubs
        .iter()
        .enumerate()
        .map(|(index, behavior)| {
            FailingStub::start(
                stub_address(listen, index),
                index,
                *behavior,
                sender.clone(),
            )
        })
        .collect();
    let observe = |command| {
        let _proxy = Running::start(command, listen, directory.path(), &context);
        if config.contains("check") {
            thread::sleep(Duration::from_millis(600) * patience);
        }
        let mut outcome = situation.send_requests(listen);
        for (request, backend) in attempts.try_iter() {
            outcome.0[request].1.push(backend);
        }
        outcome
    };
    let old = observe(command(&file));
    let new = observe(imported.command(&[]));
    let notes = situation
        .deviations(&config, &old, &new)
        .into_iter()
        .map(|deviation| {
            let mut notes = situation.excuses(deviation, &config, &old, &new);
            notes.find(|note| imported.reports(note)).ok_or_else(|| {
                format!("==== {deviation:?} in {context}old: {old:?}\nnew: {new:?}\n{imported}\n")
            })
        });
    notes.collect()
}

/// All backends have the same port, because a group has only one for its checks.
fn stub_address(listen: SocketAddr, index: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 3, u8::try_from(index).unwrap() + 1], listen.port()))
}

impl Situation {
    fn new(rng: &mut SeededRng, patience: u32) -> Situation {
        let is_tcp = rng.percent(25);
        let affinity = match rng.below(8) {
            0 => Affinity::Address,
            1 if !is_tcp => Affinity::Cookie,
            _ => Affinity::None,
        };
        let has_large_heads = !is_tcp && rng.percent(20);
        let sizes: &[usize] = if has_large_heads {
            &[0, 0, 3, 5, 7, 10]
        } else {
            &[0]
        };
        let mut faults = vec![StubFault::None];
        if !has_large_heads {
            faults.extend([
                StubFault::None,
                StubFault::None,
                StubFault::Refuses,
                StubFault::Closes,
            ]);
        }
        if !has_large_heads && !is_tcp && affinity == Affinity::None {
            faults.extend([StubFault::None, StubFault::Hangs, StubFault::Unavailable]);
        }
        let needs_proxy_header = rng.percent(15);
        let padding = pick(rng, sizes);
        let count = 1 + rng.below(2) + rng.below(3);
        let stubs = (0..count).map(|_| StubBehavior {
            fault: pick(rng, &faults),
            health: (
                pick(rng, &[200, 200, 200, 503]),
                pick(rng, &["good", "good", "sick"]),
            ),
            needs_proxy_header,
            padding,
        });
        Situation {
            is_tcp,
            affinity,
            stubs: stubs.collect(),
            method: pick(rng, &["GET", "POST"]),
            padding: pick(rng, sizes),
            query_bytes: if has_large_heads && rng.percent(30) {
                10_000
            } else {
                1
            },
            patience,
        }
    }

    /// Returns the time that a backend gets for a response.
    fn timeout(&self) -> String {
        let hangs = self.stubs.iter().any(|stub| stub.fault == StubFault::Hangs);
        format!("{}ms", if hangs { 200 * self.patience } else { 30_000 })
    }

    /// Sends two requests for each client.
    fn send_requests(&self, listen: SocketAddr) -> RunOutcome {
        // A hash needs many clients to reach every backend.
        let clients = if self.affinity == Affinity::None {
            8
        } else {
            48
        };
        let mut results = Vec::new();
        for client in 0..clients {
            let mut headers = vec![("Host".to_owned(), "a.test".to_owned())];
            headers.extend(padding(self.padding));
            for _ in 0..2 {
                let request = TestRequest {
                    client: Ipv4Addr::new(127, 1, 0, client + 1),
                    method: self.method,
                    target: format!("/app/{}?{}", results.len(), "a".repeat(self.query_bytes)),
                    headers: headers.clone(),
                };
                let response = request.send(listen);
                for cookie in response.iter().flat_map(|head| head.values("set-cookie")) {
                    headers.push((
                        "Cookie".to_owned(),
                        cookie.split(';').next().unwrap().to_owned(),
                    ));
                }
                results.push((
                    response.is_some_and(|head| head.second_word() == "200"),
                    Vec::new(),
                ));
            }
        }
        RunOutcome(results)
    }

    fn deviations(&self, config: &str, old: &RunOutcome, new: &RunOutcome) -> Vec<Deviation> {
        let is_post = self.method == "POST";
        // nginx may spend its only retry on a backend that refuses, which no stub can record.
        let may_hide_repeats = config.contains("error timeout non_idempotent")
            && self
                .stubs
                .iter()
                .any(|stub| stub.fault == StubFault::Refuses)
            && !old.serves_all();
        let mut all = vec![
            (new.service() < old.service(), Deviation::ServesFewer),
            (new.service() > old.service(), Deviation::ServesMore),
            (
                is_post && new.repeats() && !old.repeats() && !may_hide_repeats,
                Deviation::RepeatsPost,
            ),
            (
                is_post && old.repeats() && !new.repeats(),
                Deviation::SendsPostOnce,
            ),
            (
                self.affinity != Affinity::None && new.moves_clients() && !old.moves_clients(),
                Deviation::MovesClients,
            ),
        ];
        for index in 0..self.stubs.len() {
            all.push((new.uses(index) && !old.uses(index), Deviation::Uses(index)));
            all.push((old.uses(index) && !new.uses(index), Deviation::SkipsBackend));
        }
        all.into_iter()
            .filter_map(|(applies, deviation)| applies.then_some(deviation))
            .collect()
    }

    /// Returns the notes from which a reader would expect a deviation.
    fn excuses(
        &self,
        deviation: Deviation,
        config: &str,
        old: &RunOutcome,
        new: &RunOutcome,
    ) -> impl Iterator<Item = &'static str> {
        let is_faulty = |index: usize| self.stubs[index].fault != StubFault::None;
        let has_large_responses = self.stubs[0].padding > 0 && !new.serves_any();
        let has_faults = has_large_responses || (0..self.stubs.len()).any(is_faulty);
        let is_backup = |index| {
            let mut lines = config.lines().filter(|line| {
                line.contains(&format!("127.0.3.{}:", index + 1)) || line.contains("default-server")
            });
            lines
                .rfind(|line| line.contains("backup"))
                .is_some_and(|line| line.contains(" backup"))
        };
        let was_too_large = new.serves_all()
            && !old.serves_any()
            && self.padding + self.stubs[0].padding + self.query_bytes > 1;
        let lacks_retries = self.method == "POST" && old.repeats() && !new.repeats();
        let lacks_backup = !new.serves_any()
            && !old.serves_all()
            && (0..self.stubs.len())
                .any(|index| is_backup(index) && old.uses(index) && !new.uses(index));
        // Until then, the retries after one crash all go to the same backup.
        let only_retries_at_backups = new.serves_all()
            && new.0.iter().all(|(_, backends)| is_faulty(backends[0]))
            && (0..self.stubs.len()).all(|index| is_backup(index) || is_faulty(index));
        // With few tries, a client may meet only backends that are not ejected yet.
        let ejects_later = (config.contains("_tries") || config.contains("upstream off"))
            && new.0[new.0.len() / 2..]
                .iter()
                .all(|(is_served, _)| *is_served);
        let large = (was_too_large, "accepts some heads that do not fit");
        let once = (lacks_retries, "weir retries only idempotent requests here");
        let repeats_at_one = old.0.iter().any(|(_, backends)| {
            backends.len() > 1 && backends.iter().all(|backend| *backend == backends[0])
        });
        let notes = match deviation {
            Deviation::ServesFewer if ejects_later => vec![(has_faults, "only after several")],
            Deviation::ServesFewer | Deviation::SkipsBackend => {
                vec![
                    large,
                    once,
                    (
                        lacks_backup || only_retries_at_backups,
                        "turns to the backup much later",
                    ),
                ]
            }
            Deviation::SendsPostOnce => {
                vec![
                    once,
                    (has_large_responses, "none after an invalid response"),
                    (repeats_at_one, "weir retries only at other servers"),
                ]
            }
            Deviation::ServesMore => vec![large, (has_faults, "weir retries a failed connection")],
            Deviation::Uses(index) => vec![
                large,
                (
                    is_backup(index) && has_faults && !old.serves_any(),
                    "weir also uses a backup",
                ),
            ],
            Deviation::RepeatsPost | Deviation::MovesClients => Vec::new(),
        };
        notes
            .into_iter()
            .filter_map(|(applies, note)| applies.then_some(note))
    }
}

impl RunOutcome {
    fn serves_any(&self) -> bool {
        self.0.iter().any(|(is_served, _)| *is_served)
    }

    fn serves_all(&self) -> bool {
        self.0.iter().all(|(is_served, _)| *is_served)
    }

    /// Returns whether some and whether all requests were served; more is greater.
    fn service(&self) -> (bool, bool) {
        (self.serves_any(), self.serves_all())
    }

    fn uses(&self, backend: usize) -> bool {
        self.0
            .iter()
            .any(|(_, backends)| backends.contains(&backend))
    }

    fn repeats(&self) -> bool {
        self.0.iter().any(|(_, backends)| backends.len() > 1)
    }

    fn moves_clients(&self) -> bool {
        self.0
            .chunks(2)
            .any(|pair| matches!(pair, [(true, one), (true, other)] if one.last() != other.last()))
    }
}
