//! Decides which addresses of a name stay in use although a response omits them.
//!
//! As a rule none does, because another service may get the address. There are two exceptions:
//!
//! - The name does not exist. That is normal while a container is replaced, so its addresses stay
//!   for [`DENIAL_GRACE`]. The last ones of a group stay until they fail, in case DNS is wrong.
//! - The server returns samples. A response that replaces addresses is verified by another lookup:
//!   after a real change that gives the same addresses, whereas a sample differs again. A name with
//!   one address is never a sample, because that is how databases fail over.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash as _, Hasher as _};
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3;

use super::{CachedAnswer, DnsAnswer};

/// Time for which a name that does not exist keeps its addresses.
const DENIAL_GRACE: Duration = Duration::from_secs(20);

/// Default time for which an address stays after it was last in a sample.
const SAMPLE_HOLD: Duration = Duration::from_secs(120);

/// Number of responses without a replaced address after which they count as complete again.
const STEADY_AFTER: u8 = 8;

/// Maximum number of omitted addresses that are kept for a name that exists.
const KEPT_MAX: usize = 1024;

/// What earlier responses have shown about a name.
#[derive(Default)]
pub(super) struct NameHistory {
    /// The addresses in use that the last response did not list.
    omitted: BTreeMap<SocketAddr, Omission>,
    /// If the last response has replaced addresses, the hash of the response before it.
    replaced: Option<u64>,
    /// The number of further responses that count as samples.
    samples_left: u8,
    is_denied: bool,
}

#[derive(Clone, Copy)]
struct Omission {
    since: Instant,
    has_failed: bool,
}

/// The circumstances of a response.
pub(super) struct AnswerContext<'c> {
    pub(super) now: Instant,
    pub(super) keep_omitted: Option<Duration>,
    /// Reports whether a group has no other backends than those of names that do not exist.
    pub(super) is_last: &'c dyn Fn() -> bool,
    pub(super) is_down: &'c dyn Fn(&SocketAddr) -> bool,
}

impl NameHistory {
    /// Returns the history of a name whose responses are known to be samples.
    pub(super) fn sampled() -> NameHistory {
        NameHistory {
            samples_left: STEADY_AFTER,
            ..NameHistory::default()
        }
    }

    pub(super) fn is_sampled(&self) -> bool {
        self.samples_left > 0
    }

    pub(super) fn is_denied(&self) -> bool {
        self.is_denied
    }

    /// Records failed checks or connections at these addresses.
    pub(super) fn note_failures(&mut self, addresses: &BTreeSet<SocketAddr>) {
        for (address, omission) in &mut self.omitted {
            omission.has_failed |= addresses.contains(address);
        }
    }

    /// Adds the addresses from `before` that stay in use to `answer`, and shortens its TTL to the
    /// time of the next decision.
    pub(super) fn complete(
        &mut self,
        answer: &mut CachedAnswer,
        before: &DnsAnswer,
        context: &AnswerContext<'_>,
    ) {
        let listed = answer.found.addresses();
        let in_use = before.addresses();
        self.is_denied = listed.is_empty();
        self.detect_samples(&listed, &in_use);
        if self.replaced.is_some() || self.is_sampled() {
            answer.expire_within(Duration::ZERO);
        }
        let default_hold = if self.is_sampled() {
            SAMPLE_HOLD
        } else {
            Duration::ZERO
        };
        let hold = context.keep_omitted.unwrap_or(default_hold);
        let is_last = self.is_denied && !in_use.is_empty() && (context.is_last)();
        let of_denied_targets = before.addresses_of_targets_denied_in(&answer.found);
        let earlier = std::mem::take(&mut self.omitted);
        for address in in_use.difference(&listed) {
            let mut omission = earlier.get(address).copied().unwrap_or(Omission {
                since: context.now,
                has_failed: false,
            });
            omission.has_failed |= (context.is_down)(address);
            let age = context.now - omission.since;
            let is_denied = self.is_denied || of_denied_targets.contains(address);
            let has_grace = is_denied && age < DENIAL_GRACE;
            let is_held = age < hold && self.omitted.len() < KEPT_MAX;
            if has_grace {
                answer.expire_within(DENIAL_GRACE.saturating_sub(age));
            }
            if has_grace || (is_last || is_held) && !omission.has_failed {
                self.omitted.insert(*address, omission);
            }
        }
        answer
            .found
            .keep(before, |address| self.omitted.contains_key(address));
    }

    /// Returns what an operator should know about the name, as the rest of a sentence.
    pub(super) fn problem(&self) -> Option<&'static str> {
        if !self.is_denied {
            self.is_sampled().then_some(
                "has other addresses in every DNS response, so weir may not know all of them",
            )
        } else if self.omitted.is_empty() {
            Some("does not exist in DNS, so it has no backends")
        } else {
            Some("no longer exists in DNS, but its last addresses are still in use")
        }
    }

    fn detect_samples(&mut self, listed: &BTreeSet<SocketAddr>, in_use: &BTreeSet<SocketAddr>) {
        let mut previous = in_use.clone();
        previous.retain(|address| !self.omitted.contains_key(address));
        let replaces =
            listed.len() > 1 && !listed.is_subset(&previous) && !previous.is_subset(listed);
        // A change that is undone is no sample.
        let differs_again = self.replaced.is_some_and(|earlier| earlier != hash(listed));
        self.samples_left = if replaces && (differs_again || self.is_sampled()) {
            STEADY_AFTER
        } else {
            self.samples_left.saturating_sub(1)
        };
        self.replaced = replaces.then(|| hash(&previous));
    }
}

fn hash(addresses: &BTreeSet<SocketAddr>) -> u64 {
    let mut hasher = Xxh3::new();
    addresses.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use weir_planner::discovered::SrvTarget;

    use super::*;

    /// A name that is looked up once a second. Its addresses differ in their ports.
    struct Name {
        history: NameHistory,
        in_use: DnsAnswer,
        now: Instant,
        keep_omitted: Option<Duration>,
        is_last: bool,
    }

    impl Name {
        fn new(ports: &[u16]) -> Name {
            Name {
                history: NameHistory::default(),
                in_use: DnsAnswer::Addresses(addresses(ports)),
                now: Instant::now(),
                keep_omitted: None,
                is_last: false,
            }
        }

        fn respond(&mut self, ports: &[u16]) -> Vec<u16> {
            self.respond_with(DnsAnswer::Addresses(addresses(ports)))
        }

        fn respond_with(&mut self, found: DnsAnswer) -> Vec<u16> {
            self.now += Duration::from_secs(1);
            let mut answer = CachedAnswer::new(found, None);
            let context = AnswerContext {
                now: self.now,
                keep_omitted: self.keep_omitted,
                is_last: &|| self.is_last,
                is_down: &|_| false,
            };
            self.history.complete(&mut answer, &self.in_use, &context);
            self.in_use = answer.found;
            self.in_use
                .addresses()
                .iter()
                .map(SocketAddr::port)
                .collect()
        }

        fn fail(&mut self, port: u16) {
            self.history
                .note_failures(&BTreeSet::from_iter(addresses(&[port])));
        }
    }

    fn addresses(ports: &[u16]) -> Vec<SocketAddr> {
        ports
            .iter()
            .map(|port| ([10, 0, 0, 1], *port).into())
            .collect()
    }

    #[test]
    fn real_changes_remove_addresses_at_once() {
        let rolling: &[&[u16]] = &[&[2, 3], &[2, 3], &[3, 4], &[3, 4], &[4]];
        let undone: &[&[u16]] = &[&[3, 4], &[1, 2], &[3, 4]];
        let failovers: &[&[u16]] = &[&[1], &[2], &[3], &[1]];
        for responses in [rolling, undone, failovers] {
            let mut name = Name::new(&[1, 2]);
            for response in responses {
                assert_eq!(name.respond(response), *response);
                assert_eq!(name.history.problem(), None);
            }
        }
    }

    #[test]
    fn samples_add_up_until_an_address_fails_or_responses_are_steady() {
        let mut name = Name::new(&[1, 2]);
        name.respond(&[2, 3]);
        name.respond(&[3, 4]);
        assert_eq!(name.respond(&[1, 4]), [1, 2, 3, 4]);
        name.fail(2);
        for _ in 1..STEADY_AFTER {
            assert_eq!(name.respond(&[1, 4]), [1, 3, 4]);
        }
        assert_eq!(name.respond(&[1, 4]), [1, 4]);
    }

    #[test]
    fn keep_omitted_applies_to_every_response() {
        let mut name = Name::new(&[1]);
        name.keep_omitted = Some(Duration::from_secs(1));
        assert_eq!(name.respond(&[2]), [1, 2]);
        assert_eq!(name.respond(&[2]), [2]);
    }

    #[test]
    fn changing_addresses_take_bounded_memory() {
        let mut name = Name::new(&[]);
        for round in 0..10 {
            let ports = Vec::from_iter(round * 2000..(round + 1) * 2000);
            assert!(name.respond(&ports).len() <= 2000 + KEPT_MAX);
        }
        assert!(name.history.problem().is_some());
    }

    #[test]
    fn deleted_name_loses_its_addresses_except_the_last_working_ones() {
        for (is_last, left) in [(false, &[][..]), (true, &[2])] {
            let mut name = Name::new(&[1, 2]);
            name.is_last = is_last;
            for _ in 0..20 {
                assert_eq!(name.respond(&[]), [1, 2]);
                name.fail(1);
            }
            assert_eq!(name.respond(&[]), left);
            name.fail(2);
            assert!(name.respond(&[]).is_empty());
        }
    }

    #[test]
    fn deleted_srv_target_has_a_grace_but_a_deleted_record_has_none() {
        let target = |port: u16, ports: &[u16]| SrvTarget {
            host: "a.test".into(),
            port,
            priority: 0,
            weight: 1,
            addresses: addresses(ports),
        };
        let mut name = Name::new(&[]);
        name.in_use = DnsAnswer::Targets(vec![target(1, &[1]), target(2, &[2]), target(3, &[3])]);
        let response = DnsAnswer::Targets(vec![target(1, &[1]), target(2, &[])]);
        for _ in 0..20 {
            assert_eq!(name.respond_with(response.clone()), [1, 2]);
        }
        assert_eq!(name.respond_with(response), [1]);
    }
}
