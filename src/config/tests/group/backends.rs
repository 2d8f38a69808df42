//! Backends in the long form: the meaning of each key, and every possible error.

use std::sync::Arc;
use std::time::Duration;

use weir_base::drain::{DrainEnd, DrainTerms};

use super::*;

const BEGIN: &str = "[[site]]\ngroup = \"app\"\n[[listener]]\nname = \"web\"\n\
    address = \"127.0.0.1:80\"\n\
                     [[group]]\nname = \"app\"\n";

const LISTENER: &str =
    "[[site]]\ngroup = \"g0\"\n[[listener]]\nname = \"web\"\naddress = \"127.0.0.1:80\"\n";

fn group(text: &str) -> GroupConfig {
    (*sound(&format!("{BEGIN}{text}")).groups[0]).clone()
}

pub(super) fn group_errors(text: &str) -> Vec<String> {
    errors(&format!("{BEGIN}{text}"))
}

#[test]
fn both_forms_stand_in_one_group() {
    let group = group(
        "backends = [\"App.internal:80\"]\n\
         [[group.backend]]\naddress = \"127.0.0.1:9001\"\n\
         [[group.backend]]\nid = \"b2\"\naddress = \"127.0.0.1:9002\"\nweight = 65535\n\
         state = \"drain\"\nlabels = [\"gpu\", \"ssd\"]\nconnections_max = 10\n\
         requests_max = 3\n",
    );
    let [short, plain, full] = &group.backends[..] else {
        panic!("{:?}", group.backends);
    };
    assert_eq!(&*short.id, "App.internal:80");
    assert_eq!((&*plain.id, plain.weight), ("127.0.0.1:9001", 1));
    assert_eq!(plain.state, BackendState::Ready);
    assert_eq!((plain.connections_max, plain.requests_max), (None, None));
    assert_eq!((&*full.id, full.weight), ("b2", 65535));
    assert_eq!(full.state, BackendState::Drain);
    assert_eq!(full.labels, [Arc::from("gpu"), Arc::from("ssd")]);
    assert_eq!(
        (full.connections_max, full.requests_max),
        (Some(10), Some(3))
    );
}

#[test]
fn table_in_the_short_form_leads_to_the_long_one() {
    let table = "{ address = \"127.0.0.1:9001\", weight = 3 }";
    let found = group_errors(&format!("backends = [{table}, {table}]\n"));
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(
        found[0].contains("as a section [[group.backend]]"),
        "{found:?}"
    );
}

#[test]
fn the_effective_form_is_as_short_as_it_can_be() {
    let text = format!(
        "{BEGIN}backends = [\"App.internal:80\"]\n\
         [[group.backend]]\naddress = \"127.0.0.1:9001\"\n\
         [[group.backend]]\naddress = \"127.0.0.1:9002\"\nweight = 2\n"
    );
    let printed = sound(&text).to_toml();
    assert!(
        printed.contains("backends = [\"App.internal:80\", \"127.0.0.1:9001\"]"),
        "{printed}"
    );
    assert_eq!(printed.matches("[[group.backend]]").count(), 1);
    assert!(!printed.contains("\nid = "), "{printed}");
}

#[test]
fn all_errors_in_backends_are_reported_at_once() {
    let found = group_errors(
        "[[group.backend]]\nid = \"a b\"\naddress = \"127.0.0.1:1\"\nweight = 65536\n\
         [[group.backend]]\nid = \"b\"\naddress = \"127.0.0.1:1\"\nstate = \"down\"\n\
         [[group.backend]]\nid = \"b\"\nlabels = [\"x y\", \"z\", \"z\"]\n\
         requests_max = 0\nmax_connections = 3\n",
    );
    let expected = [
        "weir.toml:9:6: group[app].backend[#1].id: \"a b\" is not a name; fix: write 1 to 64 \
         letters, digits, '-', '_' or '.', such as \"web-1\"",
        "weir.toml:11:10: group[app].backend[#1].weight: 65536 is out of range; fix: write a \
         value from 0 to 65535",
        "weir.toml:14:11: group[app].backend[b].address: 127.0.0.1:1 is already in this group, \
         on line 10; fix: remove one of the two",
        "weir.toml:15:9: group[app].backend[b].state: unknown value \"down\"; fix: write one of \
         \"ready\", \"drain\", \"maint\"",
        "weir.toml:16:1: group[app].backend[b].address: is missing; fix: add address = \
         \"127.0.0.1:9001\", or srv",
        "weir.toml:17:6: group[app].backend[b].id: a backend named \"b\" is already on line 13; \
         fix: give it another name",
        "weir.toml:18:11: group[app].backend[b].labels[#1]: \"x y\" is not a label; fix: write \
         NAME or NAME=VALUE, each of 1 to 64 letters, digits, '-', '_' or '.', such as \"gpu\" or \
         \"zone=eu\"",
        "weir.toml:18:23: group[app].backend[b].labels[#3]: \"z\" is listed twice; fix: remove one",
        "weir.toml:19:16: group[app].backend[b].requests_max: 0 is out of range; fix: write a \
         value from 1 to 10000000",
        "weir.toml:20:1: group[app].backend[b].max_connections: unknown key; fix: write \
         connections_max",
    ];
    assert_eq!(found, expected, "{found:#?}");
}

#[test]
fn group_without_backends_is_reported_once() {
    let missing = "weir.toml:6:1: group[app].backends: is missing; fix: add backends = \
                   [\"127.0.0.1:9001\"]";
    assert_eq!(group_errors(""), [missing]);
    let empty = group_errors("backends = []\n");
    assert!(
        empty[0].contains("a group needs at least one backend"),
        "{empty:?}"
    );
    let long = "backends = []\n[[group.backend]]\naddress = \"127.0.0.1:9001\"\n";
    assert_eq!(group(long).backends.len(), 1);
}

#[test]
fn group_without_traffic_gives_a_warning() {
    let nobody = format!(
        "{BEGIN}[[group.backend]]\naddress = \"127.0.0.1:1\"\nweight = 0\n\
         [[group.backend]]\naddress = \"127.0.0.1:2\"\nstate = \"maint\"\n"
    );
    let warnings = sound(&nobody).warnings;
    assert_eq!(warnings.len(), 1);
    assert_eq!(
        warnings[0].what,
        "no backend in this group accepts new traffic"
    );
}

#[test]
fn each_policy_is_read_by_its_name() {
    let policies = [
        ("adaptive", PolicyKind::Adaptive),
        ("least_connections", PolicyKind::LeastConnections),
        ("least_request", PolicyKind::LeastRequest),
        ("maglev", PolicyKind::Maglev),
        ("peak_ewma", PolicyKind::PeakEwma),
        ("prefix", PolicyKind::Prefix),
        ("random", PolicyKind::Random),
        ("rendezvous", PolicyKind::Rendezvous),
        ("ring_hash", PolicyKind::RingHash),
        ("round_robin", PolicyKind::RoundRobin),
        ("weighted_least_connections", PolicyKind::LeastConnections),
        ("weighted_round_robin", PolicyKind::RoundRobin),
    ];
    for (word, policy) in policies {
        let group = group(&format!(
            "policy = \"{word}\"\nbackends = [\"127.0.0.1:1\"]\n"
        ));
        assert_eq!(group.policy, policy);
    }
    let unknown = &group_errors("policy = \"q\"\nbackends = [\"127.0.0.1:1\"]\n")[0];
    let listed: Vec<_> = PolicyKind::ALL
        .iter()
        .map(|policy| format!("{:?}", policy.name()))
        .collect();
    let listed = listed.join(", ");
    assert!(
        unknown.contains(&format!("write one of {listed}")),
        "{unknown}"
    );
    let three = group("policy = \"least_request\"\nchoices = 3\nbackends = [\"127.0.0.1:1\"]\n");
    assert_eq!((three.policy, three.choices), (PolicyKind::LeastRequest, 3));
}

#[test]
fn settings_of_adaptive_are_read_and_checked() {
    let group = group("backends = [\"127.0.0.1:1\"]\nadaptive.nodes = 3\n");
    assert_eq!((group.choices, group.adaptive.nodes), (7, 3));
    let wrong = [
        (
            "policy = \"random\"\n[group.adaptive]\nnodes = 2\n",
            "only to the adaptive policy",
        ),
        (
            "policy = \"adaptive\"\n[group.adaptive]\nnodes = 0\n",
            "from 1 to 1000",
        ),
        (
            "policy = \"adaptive\"\n[group.adaptive]\nspeed = 1\n",
            "speed",
        ),
    ];
    for (lines, what) in wrong {
        let found = group_errors(&format!("backends = [\"127.0.0.1:1\"]\n{lines}"));
        assert!(found[0].contains(what), "{lines}: {found:?}");
    }
}

#[test]
fn choices_belong_to_policies_that_compare_backends() {
    let found = group_errors("choices = 3\npolicy = 'random'\nbackends = [\"127.0.0.1:1\"]\n");
    let expected = "weir.toml:8:11: group[app].choices: applies only to adaptive and \
                    least_request; fix: remove it, or write policy = \"least_request\"";
    assert_eq!(found, [expected]);
    let found =
        group_errors("policy = \"least_request\"\nchoices = 17\nbackends = [\"127.0.0.1:1\"]\n");
    assert!(found[0].contains("from 2 to 16"), "{found:?}");
}

#[test]
fn weights_that_move_belong_to_policies_that_go_by_weights_alone() {
    let one = "backends = [\"127.0.0.1:1\"]\n";
    let moves = |lines: &str| group(&format!("{lines}{one}")).dynamic_weights;
    assert_eq!(moves(""), None);
    assert_eq!(moves("dynamic_weights = \"none\"\n"), None);
    let each = Some(Duration::from_secs(2));
    assert_eq!(
        moves("policy = \"round_robin\"\ndynamic_weights = \"2s\"\n"),
        each
    );
    assert_eq!(
        moves("policy = \"random\"\ndynamic_weights = \"2s\"\n"),
        each
    );
    let found = group_errors(&format!(
        "policy = \"adaptive\"\ndynamic_weights = \"2s\"\n{one}"
    ));
    let expected = "weir.toml:9:19: group[app].dynamic_weights: applies only to round_robin and \
                    random; fix: remove it, or write policy = \"round_robin\"";
    assert_eq!(found, [expected]);
    for (wrong, range) in [("2m", "from 200ms to 1m"), ("1ms", "from 200ms")] {
        let found = group_errors(&format!(
            "policy = \"random\"\ndynamic_weights = \"{wrong}\"\n{one}"
        ));
        assert!(found[0].contains(range), "{found:?}");
    }
}

#[test]
fn a_bound_on_the_load_belongs_to_policies_that_place() {
    let bounded =
        group("policy = \"rendezvous\"\nbounded_load = 125\nbackends = [\"127.0.0.1:1\"]\n");
    assert_eq!(
        (bounded.policy, bounded.bounded_load),
        (PolicyKind::Rendezvous, Some(125))
    );
    let found = group_errors("bounded_load = 125\nbackends = [\"127.0.0.1:1\"]\n");
    let expected = "weir.toml:8:16: group[app].bounded_load: applies only to maglev, ring_hash and \
                    rendezvous; fix: remove it, or write policy = \"rendezvous\"";
    assert_eq!(found, [expected]);
    let found =
        group_errors("policy = \"maglev\"\nbounded_load = 100\nbackends = [\"127.0.0.1:1\"]\n");
    assert!(found[0].contains("from 101 to 10000"), "{found:?}");
}

#[test]
fn drain_start_and_end_are_read() {
    let drain = |lines: &str| {
        let backend = "[[group.backend]]\naddress = \"127.0.0.1:9001\"\nstate = \"drain\"\n";
        group(&format!("{backend}{lines}")).backends[0].drain()
    };
    assert_eq!(drain(""), DrainTerms::default());
    let said =
        drain("drain_since = \"2026-01-31T12:00:00Z\"\ndrain_until = \"2026-01-31T12:00:09Z\"\n");
    let since = Duration::from_secs(1_769_860_800);
    assert_eq!(said.started_at, Some(since));
    let until = since + Duration::from_secs(9);
    assert_eq!(said.end, Some(DrainEnd::At(until)));
    let never = drain("drain_until = \"never\"\n");
    assert_eq!(never.end, Some(DrainEnd::Never));
}

#[test]
fn errors_of_drains_are_named() {
    let backend = "[[group.backend]]\naddress = \"127.0.0.1:9001\"\n";
    let lines =
        "state = \"drain\"\ndrain_since = \"soon\"\ndrain_until = \"2026-02-30T00:00:00Z\"\n";
    assert_eq!(
        group_errors(&format!("{backend}{lines}")),
        [
            "weir.toml:11:15: group[app].backend[#1].drain_since: \"soon\" is not a time; fix: \
             write it in UTC, such as \"2026-01-31T12:00:00Z\"",
            "weir.toml:12:15: group[app].backend[#1].drain_until: \"2026-02-30T00:00:00Z\" is not \
             a time; fix: write it in UTC, such as \"2026-01-31T12:00:00Z\", or \"never\"",
        ]
    );
    assert_eq!(
        group_errors(&format!("{backend}drain_until = \"never\"\n")),
        [
            "weir.toml:10:15: group[app].backend[#1].drain_until: applies only to a draining \
             backend; fix: remove it, or write state = \"drain\"",
        ]
    );
}

#[test]
fn number_of_backends_over_all_groups_is_limited() {
    // Each backend counts again for each set of labels that a route requires.
    let labels: Vec<String> = (0..31).map(|label| format!("l{label}")).collect();
    let with_subsets = |count: usize| {
        let mut text = format!("{LISTENER}[[site]]\nhosts = 'a.test'\ngroup = 'g0'\n");
        for route in 0..count {
            let required = [&labels[route % 16], &labels[16 + route / 16]];
            text += &format!("[[site.route]]\npath = '/{route}'\nrequire = {required:?}\n");
        }
        text += "[[group]]\nname = 'g0'\n";
        for port in 1..=1024 {
            text += &format!("[[group.backend]]\naddress = '10.0.0.1:{port}'\n");
            text += &format!("labels = {labels:?}\n");
        }
        text
    };
    sound(&with_subsets(127));
    let found = errors(&with_subsets(128));
    assert_eq!(found.len(), 1, "{found:?}");
    let told = "group[g0]: all groups together have more than 131072 backends; fix: ";
    assert!(found[0].contains(told), "{found:?}");
}

#[test]
fn found_backends_get_only_the_room_that_hash_tables_may_take() {
    let group = |name: usize| format!("[[group]]\nname = \"g{name}\"\npolicy = \"ring_hash\"\n");
    let groups = (0..20).map(|name| group(name) + "backends = [\"a.test:80\"]\n");
    let config = sound(&(LISTENER.to_owned() + &groups.collect::<String>()));
    let mut capacity = Capacity::from_config(&config);
    let found: [(u16, &[_]); 3] = [(1, &[]), (65_535, &[]), (65_534, &[])];
    for group in 0..11 {
        assert_eq!(capacity.take(GroupRef(group), &found, 0), Ok(()));
    }
    let rejected = Err((1, Shortage::HashTables));
    assert_eq!(capacity.take(GroupRef(11), &found, 0), rejected);
    assert_eq!(capacity.take(GroupRef(12), &found[..1], 0), Ok(()));
}

#[test]
fn unknown_key_hides_a_missing_one_only_if_it_may_replace_it() {
    for (key, count) in [("polcy", 2), ("xyzzy", 2), ("backends_fle", 1)] {
        let found = errors(&format!("{LISTENER}[[group]]\nname = 'g0'\n{key} = 'x'"));
        assert_eq!(found.len(), count, "{found:?}");
    }
}
