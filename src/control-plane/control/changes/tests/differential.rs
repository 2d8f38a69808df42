//! After any sequence of changes, renames and trials, a node responds like a fresh one that was
//! started from its export. Clients on trial are compared with an export that includes the change.
//!
//! Both nodes run the whole control side. Their responses come from `explain`, which routes with
//! the code of the workers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use weir_balance::table::{Group, Listener, Table};
use weir_base::id::{BackendSlot, ListenerSlot};
use weir_document::{
    Document, Operation, Section, TrialEnd, TrialResult, TrialTerms, split, to_toml,
};
use weir_fixtures::simulated::for_seeds;
use weir_planner::explain::{BackendChoice, HypotheticalRequest, RouteOutcome, explain};
use weir_runtime::clock::unix_time;
use weir_trial::ClientCell;

use super::random_changes::{ChangeGenerator, ChangeKind, HOSTS, KEYS, RandomChange};
use super::{Asleep, beside, run_until, start_from};
use crate::changes::request::{ChangeConditions, ChangeError};
use crate::process::signals::ControlSignal;
use crate::supervisor::tests::free_address;
use crate::tests::fake_worker::{self, WorkerBehaviour};

const SEEDS: u64 = 2;

/// Number of changes of one kind that may be rejected before the next kind is tried.
const ATTEMPTS_MAX: usize = 12;

const TERMS: TrialTerms = TrialTerms {
    duration: TrialTerms::DURATION_MAX,
    percent: 20,
    keeps_if_unsure: false,
};

#[test]
fn simulated_changes_leave_a_node_that_responds_like_its_export() {
    let made = RefCell::new(Vec::new());
    for_seeds("responds_like_its_export", SEEDS, |seed| {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let kinds = runtime.enable_all().build().unwrap().block_on(run(seed));
        made.borrow_mut().push(kinds);
    });
    let made = made.into_inner();
    if made.len() as u64 >= SEEDS {
        let mut missing = ChangeKind::ALL.to_vec();
        missing.retain(|kind| made.iter().all(|kinds| !kinds.contains(kind)));
        assert_eq!(missing, [], "these kinds of changes were always rejected");
    }
}

/// Tries each kind of change, and returns the kinds that the node has accepted.
async fn run(seed: u64) -> BTreeSet<ChangeKind> {
    let directory = tempfile::tempdir().unwrap();
    let mut generator = ChangeGenerator::new(seed, directory.path());
    // Large configurations are slow, so the default seeds have none.
    let mut node = TestNode::start(&generator.first_file(seed % 16 == 15)).await;
    let workers = std::mem::take(&mut node.asleep.workers);
    fake_worker::start(workers, WorkerBehaviour::Good);
    let mut made = BTreeSet::new();
    for kind in generator.kinds() {
        for _ in 0..ATTEMPTS_MAX {
            let before = node.document();
            let Some(change) = generator.change(kind, &before) else {
                continue;
            };
            let table = node.table();
            node.make(change).await;
            if kind.is_rename() && table.trial.is_none() {
                assert_eq!(slots(&node.table()), slots(&table), "{kind:?} loses state");
            }
            let after = node.document();
            if after != before || after.last_trial() != before.last_trial() {
                let changes = after.changes_since(&before);
                let changes: Vec<_> = changes.map(|change| change.to_string()).collect();
                eprintln!("seed {seed}, {kind:?}: {}", changes.join(", "));
                node.compare_with_exports().await;
                made.insert(kind);
                break;
            }
        }
    }
    made
}

/// Returns the slots of all listeners and backends, to which their state belongs.
fn slots(table: &Table) -> (BTreeSet<ListenerSlot>, BTreeSet<BackendSlot>) {
    let listeners = table.listeners.iter().flatten();
    let backends = table.groups.iter().flat_map(|group| group.backends());
    (
        listeners.map(|listener| listener.slot).collect(),
        backends.map(|backend| backend.slot).collect(),
    )
}

struct TestNode {
    asleep: Asleep,
    /// The section of its file that is not shared with other nodes.
    admin: String,
}

impl TestNode {
    async fn start(objects: &str) -> TestNode {
        let address = free_address();
        let admin = format!("\n[admin]\naddress = '{address}'\ntoken = '0123456789abcdef'\n");
        let text = format!("{objects}{admin}");
        let mut asleep = start_from(&text, |initial| initial, |_| {}).await;
        let control = &mut asleep.control;
        run_until(control, |control| control.stats.names_awaited.read() == 0).await;
        TestNode { asleep, admin }
    }

    fn document(&self) -> Document {
        self.asleep.control.handle.snapshot().document.clone()
    }

    fn table(&self) -> Arc<Table> {
        let view = self.asleep.control.handle.view.load_full();
        Arc::clone(&view.unwrap().table)
    }

    /// Makes a change unless the node rejects it, and waits until it is in effect.
    async fn make(&mut self, change: RandomChange) {
        match change {
            RandomChange::Api(ops) => self.request(ops, None).await,
            RandomChange::Trial(ops) => self.request(ops, Some(TERMS)).await,
            RandomChange::EndTrial { is_kept } => self.end_trial(is_kept).await,
            RandomChange::File { text, is_reload } if is_reload => self.reload(&text).await,
            RandomChange::File { text, .. } => {
                let file = split(&text).unwrap();
                let merge = Operation::Merge { file, prune: true };
                self.request(vec![merge], None).await;
            }
        }
        let control = &mut self.asleep.control;
        let handle = control.handle.clone();
        let adopted = handle.adopted(handle.snapshot().epoch, Duration::from_secs(60));
        beside(control, adopted).await.unwrap();
        // The node reverts a trial that no longer affects any site.
        run_until(control, |control| {
            let view = control.handle.view.load_full().unwrap();
            let trial = view.table.trial.as_ref();
            trial.is_none_or(|trial| trial.is_open() && !trial.sites.is_empty())
        })
        .await;
    }

    async fn request(&mut self, ops: Vec<Operation>, trial: Option<TrialTerms>) {
        let conditions = ChangeConditions {
            trial,
            ..ChangeConditions::default()
        };
        let control = &mut self.asleep.control;
        let handle = control.handle.clone();
        match beside(control, handle.change(ops, conditions)).await {
            Ok(_)
            | Err(
                ChangeError::Absent(_)
                | ChangeError::Invalid(_)
                | ChangeError::NoMapEntry(..)
                | ChangeError::Trial(_),
            ) => {}
            Err(error) => panic!("{error:?}"),
        }
    }

    async fn end_trial(&mut self, is_kept: bool) {
        let Some(id) = self.document().running_trial().map(|trial| trial.id) else {
            return;
        };
        let end = TrialEnd {
            result: if is_kept {
                TrialResult::Accepted
            } else {
                TrialResult::Reverted
            },
            reason: "the test has decided".to_owned(),
            example: None,
            node: "test".to_owned(),
            at: unix_time(),
        };
        self.request(vec![Operation::EndTrial { id, end }], None)
            .await;
    }

    async fn reload(&mut self, objects: &str) {
        let path = self.asleep.dir.path().join("weir.toml");
        std::fs::write(path, format!("{objects}{}", self.admin)).unwrap();
        let control = &mut self.asleep.control;
        let stats = Arc::clone(&control.stats);
        let attempts = || stats.reloads.read() + stats.reload_failures.read();
        let before = attempts();
        control.signals.try_send(ControlSignal::Reload).unwrap();
        run_until(control, |_| attempts() > before).await;
    }

    async fn compare_with_exports(&self) {
        let document = self.document();
        let table = self.table();
        self.compare_with(&document, client(&table, false)).await;
        if let Some(changed) = document.on_trial() {
            self.compare_with(&changed, client(&table, true)).await;
        }
    }

    async fn compare_with(&self, document: &Document, client: IpAddr) {
        let export = to_toml(&Section::new(), document);
        let fresh = TestNode::start(&export).await;
        let found = self.responses(client);
        let expected = fresh.responses(client);
        for (found, expected) in found.iter().zip(&expected) {
            assert_eq!(found, expected, "the export is:\n{export}");
        }
        assert_eq!(found.len(), expected.len());
    }

    /// Describes the handshakes and responses of a client, without slots and positions.
    fn responses(&self, client: IpAddr) -> Vec<String> {
        let snapshot = self.asleep.control.handle.snapshot();
        let certificates = &snapshot.facts.resolved.tls.files.certificates;
        let sources = certificates.sources().iter();
        let mut lines: Vec<String> = sources
            .map(|source| {
                let hosts = BTreeSet::from_iter(&*source.hosts);
                format!("{} for {hosts:?}", source.place)
            })
            .collect();
        lines.sort();
        let table = self.table();
        let mut listeners: Vec<_> = table.listeners.iter().flatten().collect();
        listeners.sort_by_key(|listener| &listener.address);
        let others = ["idle0.internal", "idle256.internal", "idle299.internal"];
        let hosts: Vec<_> = HOSTS.iter().chain(&others).collect();
        for listener in listeners {
            for host in hosts.iter().map(|host| host.replace('*', "any")) {
                let place = format!("{} at {}, {host}", listener.config.name, listener.address);
                let is_covered = certificates.covers(&host);
                let handshake = handshake(listener, &host);
                lines.push(format!("{place}: {is_covered} {handshake}"));
                for (target, key) in ["/", "/a", "/a/b", "/b/../a"].into_iter().zip(KEYS) {
                    let request = HypotheticalRequest {
                        method: "GET".to_owned(),
                        host: host.clone(),
                        target: target.to_owned(),
                        fields: vec![("x-tenant".to_owned(), key.to_owned())],
                        client: Some(client),
                        is_secure: listener.tls.is_some(),
                        ..HypotheticalRequest::default()
                    };
                    let response = response(&table, listener, &request);
                    lines.push(format!("{place}{target}: {response}").replace("@trial", ""));
                }
            }
        }
        lines
    }
}

/// Returns the address of a client that is on trial, or of one that is not.
fn client(table: &Table, is_on_trial: bool) -> IpAddr {
    let mut clients = (0x0a00_0001..).map(|bits| IpAddr::from(Ipv4Addr::from_bits(bits)));
    let found = clients.find(|client| {
        let trial = table.trial.as_ref();
        let cell = trial.and_then(|trial| trial.split.client_cell(*client));
        cell.is_some_and(ClientCell::is_on_trial) == is_on_trial
    });
    found.unwrap()
}

/// Describes how a client is verified that asks for a host, and which hosts share its connection.
fn handshake(listener: &Listener, host: &str) -> String {
    let verification = listener.tls_for(Some(host)).map(|tls| tls.verification());
    let site = listener.site_of_connection(host.as_bytes());
    let misdirected = HOSTS.map(|name| listener.is_misdirected(site, Some(name)));
    let is_withheld = listener.withholds(host.as_bytes());
    format!("{verification:?} {misdirected:?} {is_withheld}")
}

fn response(table: &Table, listener: &Listener, request: &HypotheticalRequest) -> String {
    let now_micros = unix_time().as_micros() as u64;
    let explanation = explain(table, listener, request, now_micros);
    let route = explanation
        .route
        .map(|at| (listener.site(at).name(), &listener.route(at).name));
    let outcome = match (explanation.outcome, &explanation.choice) {
        (RouteOutcome::Group(group), Some(choice)) => backends(table.group(group), choice),
        (outcome, _) => format!("{outcome:?}"),
    };
    let rules: Vec<_> = explanation.rulings.iter().map(|rule| &rule.rule).collect();
    let previous_owner = explanation
        .previous
        .map(|owner| table.group(owner.group).name());
    format!(
        "{route:?} {rules:?} {previous_owner:?} {outcome} {:?} {:?} {:?} {:?}",
        explanation.access, explanation.response, explanation.changes, explanation.handling
    )
}

/// Describes the backends of a group, and the choice among them if that depends on the request.
fn backends(group: &Group, choice: &BackendChoice) -> String {
    let backends: Vec<_> = group
        .backends()
        .iter()
        .zip(&choice.candidates)
        .map(|(backend, candidate)| (&backend.id, &backend.address, backend.weight, candidate.can))
        .collect();
    let pick = choice.hash.map(|_| choice.pick);
    format!(
        "{} {:?} {backends:?} {pick:?}",
        group.name(),
        group.required()
    )
}
