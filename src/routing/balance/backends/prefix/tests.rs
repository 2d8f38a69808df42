//! What a group remembers and forgets, what it chooses, and what other nodes learn of it.

use std::sync::LazyLock;
use std::time::Duration;

use weir_config::{Bytes, PolicyKind};
use weir_fixtures::fuzz::fuzz;

use super::sharing::{MESSAGE_BYTES_MAX, PrefixSharing};
use super::text::ValueHasher;
use super::*;
use crate::backends::availability::Availability;
use crate::backends::policy::tests::{WORKERS, changed};
use crate::backends::policy::{AttemptedBackends, PickRequest, PickState, pick};
use crate::table::Group;

const WORKER: WorkerId = WorkerId(0);
const MEMORY: u64 = 64 * 1024;

fn config() -> GroupConfig {
    let mut config = GroupConfig::default();
    Arc::make_mut(&mut config.prefix).memory = Bytes(MEMORY);
    config
}

fn group(backends: usize) -> Group {
    let mut group = changed(PolicyKind::Prefix, &vec![1; backends], |_, _| {});
    let state = Arc::new(PrefixState::new(WORKERS));
    group.parts_mut().placement.prefixes = Some(Arc::new(GroupPrefixes::new(
        &config(),
        group.backends(),
        state,
        1,
    )));
    group
}

fn prefixes(group: &Group) -> &Arc<GroupPrefixes> {
    group.placement().prefixes.as_ref().unwrap()
}

fn text(topic: u8, bytes: usize) -> Arc<MarkedText> {
    let mut value = ValueHasher::new(1);
    value.update(&vec![topic; bytes]);
    Arc::new(MarkedText::from_values(&[value]))
}

fn serve(prefixes: &GroupPrefixes, backend: u32, text: &Arc<MarkedText>, status: u16) {
    let permit = prefixes.sent(BackendIndex(backend), text, WORKER);
    prefixes.responded(permit, WORKER, Outcome::from_status(status), 1);
}

fn cached(prefixes: &GroupPrefixes, backend: u32, text: &MarkedText) -> u64 {
    prefixes.matches(text).cached_bytes(BackendIndex(backend))
}

fn choose(group: &Group, state: &mut PickState, text: &MarkedText) -> u32 {
    let ask = PickRequest {
        text: Some(text),
        ..PickRequest::new(&AttemptedBackends::NONE, 0)
    };
    pick(group, state, &ask).unwrap().0
}

#[test]
fn text_is_forgotten_after_memory_bytes_of_other_text_unless_it_is_used() {
    let group = group(2);
    let prefixes = prefixes(&group);
    let [old, used] = [1, 2].map(|topic| text(topic, 1024));
    serve(prefixes, 0, &old, 200);
    serve(prefixes, 1, &old, 200);
    for topic in 10..18 {
        assert_eq!(cached(prefixes, 0, &old), 1024);
        serve(prefixes, 0, &used, 200);
        serve(prefixes, 0, &text(topic, 8192), 200);
    }
    assert_eq!(
        [0, 1].map(|backend| cached(prefixes, backend, &old)),
        [0, 1024]
    );
    assert_eq!(cached(prefixes, 0, &used), 1024);
}

#[test]
fn neither_rejected_requests_nor_one_huge_request_make_a_backend_forget() {
    let group = group(1);
    let prefixes = prefixes(&group);
    serve(prefixes, 0, &text(1, 1024), 200);
    for topic in 10..20 {
        serve(prefixes, 0, &text(topic, 100_000), 401);
    }
    serve(prefixes, 0, &text(2, 100_000), 200);
    assert_eq!(cached(prefixes, 0, &text(1, 1024)), 1024);
}

#[test]
fn backend_that_was_down_or_removed_has_forgotten() {
    let mut group = group(3);
    let text = text(1, 1024);
    for backend in 0..3 {
        serve(prefixes(&group), backend, &text, 200);
    }
    for available in [false, true] {
        group.backends()[1].standing.set(Availability {
            available,
            ..Availability::default()
        });
    }
    let state = Arc::clone(&prefixes(&group).state);
    let fewer = GroupPrefixes::new(&config(), &group.backends()[..2], Arc::clone(&state), 1);
    group.parts_mut().placement.prefixes = None;
    let again = GroupPrefixes::new(&config(), group.backends(), state, 1);
    drop(fewer);
    assert_eq!(
        [0, 1, 2].map(|backend| cached(&again, backend, &text)),
        [1024, 0, 0]
    );
}

#[test]
fn subset_shares_the_marks_of_its_group() {
    let group = group(4);
    let subset = prefixes(&group).subset(&[1, 3]);
    serve(&subset, 1, &text(1, 1024), 200);
    serve(prefixes(&group), 0, &text(1, 1024), 200);
    assert_eq!(cached(prefixes(&group), 3, &text(1, 1024)), 1024);
    assert!(
        subset
            .matches(&text(1, 1024))
            .holders()
            .eq([BackendIndex(1)])
    );
}

#[test]
fn large_group_finds_the_backend_with_the_text_unless_it_is_too_busy() {
    let group = group(200);
    let mut state = PickState::default();
    serve(prefixes(&group), 77, &text(1, 8192), 200);
    assert!((0..20).all(|_| choose(&group, &mut state, &text(1, 9000)) == 77));
    group.backends()[77].load.set(WORKER, 30);
    assert_ne!(choose(&group, &mut state, &text(1, 9000)), 77);
}

#[test]
fn prefix_that_eight_backends_have_counts_for_all() {
    let group = group(20);
    for backend in 0..8 {
        assert_eq!(cached(prefixes(&group), 19, &text(1, 2048)), 0);
        serve(prefixes(&group), backend, &text(1, 1024), 200);
    }
    assert_eq!(cached(prefixes(&group), 19, &text(1, 2048)), 1024);
}

#[test]
fn idle_backends_get_a_shared_prefix_but_not_a_conversation() {
    let group = group(4);
    let mut state = PickState::default();
    let text = text(1, 50_000);
    let mut next = || {
        let backend = choose(&group, &mut state, &text);
        serve(prefixes(&group), backend, &text, 200);
        backend
    };
    assert!((0..40).all(|_| next() == 0));
    group.backends()[0].load.set(WORKER, 1);
    assert_eq!(next(), 1);
    group.backends()[0].load.set(WORKER, 0);
    assert_eq!([next(), next(), next(), next()], [2, 3, 0, 1]);
}

#[test]
fn unread_text_turns_a_new_request_away() {
    let group = group(2);
    let permit = prefixes(&group).sent(BackendIndex(0), &text(1, 50_000), WORKER);
    serve(prefixes(&group), 1, &text(2, 1024), 200);
    assert_eq!(choose(&group, &mut PickState::default(), &text(3, 1024)), 1);
    drop(permit);
    assert_eq!(choose(&group, &mut PickState::default(), &text(3, 1024)), 0);
}

/// Returns a group of two backends with its side of the reports, in a cluster of two nodes.
fn node() -> (Group, PrefixSharing) {
    let group = group(2);
    let mut sharing = PrefixSharing::default();
    sharing.adopt_groups(vec![Arc::clone(prefixes(&group))]);
    assert!(sharing.step(1, Duration::ZERO).is_empty());
    (group, sharing)
}

#[test]
fn other_node_learns_marks_and_load_and_drops_the_load_of_a_silent_node() {
    let (here, mut sender) = node();
    let (there, mut receiver) = node();
    let _permit = prefixes(&here).sent(BackendIndex(1), &text(1, 5000), WORKER);
    here.enter(BackendIndex(1), WORKER);
    serve(prefixes(&here), 0, &text(2, 1000), 200);
    for message in sender.step(1, Duration::ZERO) {
        for end in 0..20 {
            receiver.receive(&"here".into(), &message[..end], Duration::ZERO);
        }
        receiver.receive(&"here".into(), &message, Duration::ZERO);
    }
    let there = prefixes(&there);
    assert_eq!(cached(there, 1, &text(1, 9000)), 4608);
    assert_eq!(
        there.member(BackendIndex(0)).cache.clock.load(Relaxed),
        1000
    );
    let load = there.load(BackendIndex(1));
    assert_eq!((load.unread_bytes, load.remote_in_flight), (5000, 1));
    receiver.step(1, Duration::from_secs(1));
    let load = there.load(BackendIndex(1));
    assert_eq!((load.unread_bytes, load.remote_in_flight), (0, 0));
}

#[test]
fn flood_of_requests_makes_few_messages() {
    let (group, mut sharing) = node();
    let text = text(1, 100_000);
    for _ in 0..2 * UNREPORTED_MAX {
        serve(prefixes(&group), 0, &text, 200);
    }
    assert_eq!(
        prefixes(&group).state.unreported.lock().len(),
        UNREPORTED_MAX
    );
    let messages = sharing.step(8, Duration::ZERO);
    assert!((7..=8).contains(&messages.len()));
    assert!(
        messages
            .iter()
            .all(|message| message.len() <= MESSAGE_BYTES_MAX)
    );
}

/// The messages of an input are separated by 0x1e, and two nodes send them in turn. In them,
/// `backend0` and `backend1` stand for the keys of the backends.
#[test]
fn fuzz_target_prefix_sharing() {
    // All inputs share one table of marks, which takes long to allocate.
    static PREFIXES: LazyLock<Arc<GroupPrefixes>> =
        LazyLock::new(|| Arc::clone(prefixes(&group(2))));
    fuzz("prefix_sharing", |input| {
        let mut sharing = PrefixSharing::default();
        sharing.adopt_groups(vec![Arc::clone(&PREFIXES)]);
        let messages = input.split(|byte| *byte == 0x1e);
        for (bytes, node) in messages.zip(["a", "b"].into_iter().cycle()) {
            let mut message = bytes.to_vec();
            for (name, member) in ["backend0", "backend1"].iter().zip(PREFIXES.members.iter()) {
                for at in memchr::memmem::find_iter(bytes, name) {
                    message[at..at + 8].copy_from_slice(&member.key.to_be_bytes());
                }
            }
            sharing.receive(&node.into(), &message, Duration::ZERO);
        }
        // Nothing is passed on, and no load outlasts the silence of its node.
        assert!(sharing.step(2, Duration::from_secs(1)).is_empty());
        for backend in 0..2 {
            let load = PREFIXES.load(BackendIndex(backend));
            assert_eq!((load.unread_bytes, load.remote_in_flight), (0, 0));
        }
    });
}
