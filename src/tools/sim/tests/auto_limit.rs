//! `requests_max = "auto"`: small versions of the scenarios in `benches/scenarios/overload`, and
//! the controller's behaviour when tables, processes and nodes change.

use std::sync::Arc;
use std::time::Duration;

use weir_balance::backends::auto_limit::AutoLimit;
use weir_balance::table::Table;
use weir_base::auto_limit::LimitState;
use weir_base::epoch::Epoch;
use weir_base::id::WorkerId;
use weir_cluster::AutoLimitMessage;
use weir_health::tracker::auto_limit::{AutoLimits, STEP_EVERY};
use weir_planner::compile::{Resolved, plan};
use weir_planner::registry::Registry;

use super::*;

/// Runs 20 requests a second that take 50 ms, beside the `kinds`. Clients leave after a second.
fn served(warmup: u32, workers: u32, kinds: &str, more: &str) -> RunResult {
    let scenario = load(&format!(
        "warmup = \"{warmup}s\"\nduration = \"15s\"\n\
         [traffic]\nrate = 20\npatience = \"1s\"\nkind = [{kinds}]\n\
         [work]\ndistribution = \"lognormal\"\nmean = \"50ms\"\nsigma = 0.5\n\
         [[backends]]\ncapacity = {workers}\ndiscipline = \"queue\"\n\
         [group]\nrequests_max = \"auto\"\n{more}\n"
    ));
    run(&scenario, &weir(&scenario, "least_request"), 1)
}

fn tenant(rate: u32, at: u32) -> String {
    format!("{{ name = \"tenant\", rate = {rate}, at = \"{at}s\", keys = 1, measured = false }}")
}

#[test]
fn flood_after_a_calm_start_does_not_displace_other_clients() {
    let outcome = served(10, 4, &tenant(140, 10), "");
    assert!(outcome.availability() > 0.85, "{}", outcome.availability());
    assert!(outcome.utilisation_mean() > 0.85);
}

#[test]
fn cold_start_into_a_flood_recovers() {
    let outcome = served(15, 4, &tenant(140, 0), "");
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
    assert!(outcome.kinds[0].quantile(0.95) < 0.4);
}

#[test]
fn nodes_share_a_controller_that_survives_the_loss_of_its_node() {
    let more = "[nodes]\ncount = 3\n[[failure]]\nkind = \"node\"\nbackend = 0\nat = \"12s\"";
    let outcome = served(13, 8, &tenant(280, 5), more);
    assert!(outcome.availability() > 0.95, "{}", outcome.availability());
    assert!(outcome.kinds[0].quantile(0.95) < 0.4);
}

#[test]
fn backends_that_are_slower_but_not_full_keep_their_traffic() {
    let slow = "[[failure]]\nkind = \"slow\"\nfactor = 0.25\nat = \"5s\"";
    let outcome = served(5, 1000, "{ name = \"more\", rate = 200 }", slow);
    assert!(outcome.availability() > 0.97, "{}", outcome.availability());
}

#[test]
fn client_that_leaves_early_does_not_start_a_limit() {
    let leaving = "{ name = 'leaving', rate = 300, at = '5s', keys = 1, measured = false, \
                   patience = '300ms', work = { mean = '20s' } }";
    let outcome = served(5, 10_000, leaving, "");
    assert!(outcome.kinds[0].quantile(0.95) < 0.15);
}

const FOUND: LimitState = LimitState {
    limit: Some(60),
    base: Some(Duration::from_millis(40)),
    confirmed_base: Some(Duration::from_millis(40)),
};

/// A node without traffic.
struct Node {
    registry: Registry,
    table: Option<Arc<Table>>,
    limits: AutoLimits,
}

impl Node {
    fn new() -> Node {
        let mut node = Node {
            registry: Registry::new(1),
            table: None,
            limits: AutoLimits::default(),
        };
        node.configure("auto", "10.0.0.1:80");
        node
    }

    /// Returns a node whose controller has [`FOUND`] a limit.
    fn limited() -> Node {
        let mut node = Node::new();
        let keys = node.limits.hand_over().into_keys();
        let states = keys.map(|key| (key, FOUND)).collect();
        node.limits.take_over(&states, Duration::ZERO);
        node
    }

    fn configure(&mut self, requests_max: &str, backend: &str) {
        let text = format!(
            "[[listener]]\nname = 'web'\naddress = '127.0.0.1:80'\n[[site]]\ngroup = 'app'\n\
             [[group]]\nname = 'app'\nrequests_max = '{requests_max}'\nbackends = ['{backend}']"
        );
        let config = weir_config::load(&text, "weir.toml").unwrap();
        let epoch = Epoch(self.table.as_ref().map_or(1, |table| table.epoch.0 + 1));
        let table = plan(&config, &Resolved::default(), epoch, &mut self.registry).table;
        let changes = table.changed_groups(self.table.as_deref());
        self.limits.adopt(changes, Duration::ZERO);
        self.table = Some(table);
    }

    fn limit(&self) -> Arc<AutoLimit> {
        let group = &self.table.as_ref().unwrap().groups[0];
        group.auto_limit.clone().unwrap()
    }
}

#[test]
fn state_survives_a_change_of_backends_and_an_upgrade() {
    let mut old = Node::limited();
    old.configure("auto", "10.0.0.2:80");
    old.limits.step(Duration::from_secs(1));
    assert_eq!(old.limit().state(), FOUND);

    let mut new = Node::new();
    let handed = serde_json::to_string(&old.limits.hand_over()).unwrap();
    let states = serde_json::from_str(&handed).unwrap();
    new.limits.take_over(&states, Duration::ZERO);
    new.limits.step(Duration::from_secs(1));
    assert_eq!((new.limit().state(), new.limit().part()), (FOUND, Some(60)));
}

#[test]
fn limit_ends_with_its_key_or_when_nothing_waits() {
    let mut node = Node::limited();
    let limit = node.limit();
    node.configure("none", "10.0.0.1:80");
    assert!(node.limits.is_empty() && limit.part().is_none());

    let mut node = Node::limited();
    node.limits.step(Duration::from_secs(11));
    assert_eq!(node.limit().part(), None);
    assert_eq!(node.limit().state().base, FOUND.base);
}

#[test]
fn limit_rises_if_requests_that_do_not_end_hold_all_places() {
    let mut node = Node::limited();
    let limit = node.limit();
    (0..60).for_each(|_| limit.enter(WorkerId(0)));
    let mut steps = (1..30).map(|step| STEP_EVERY * step);
    while !limit.has_room() {
        node.limits.step(steps.next().expect("room within 3 s"));
    }
}

#[test]
fn follower_keeps_its_part_when_the_leader_is_silent() {
    let mut leader = Node::limited();
    let mut follower = Node::new();
    leader.limits.lead(&[], Duration::ZERO);
    let messages = leader.limits.lead(&["follower".into()], Duration::ZERO);
    let [(_, AutoLimitMessage::Assign(assignments))] = &messages[..] else {
        panic!("{messages:?}");
    };
    follower.limits.assigned(assignments, Duration::ZERO);
    follower.limits.step(Duration::from_secs(1));
    assert_eq!(follower.limit().state(), FOUND);
    assert_eq!(follower.limit().part(), Some(30));

    for seconds in [3, 4] {
        follower.limits.step(Duration::from_secs(seconds));
    }
    let alone = follower.limit().state();
    assert_eq!((alone.limit, alone.base), (Some(30), FOUND.base));
}
