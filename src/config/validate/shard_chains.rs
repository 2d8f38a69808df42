//! Checks shard rules that lead to each other: no circles, no long chains, and only keys that the
//! listener at the beginning can provide.

use std::collections::BTreeSet;

use weir_base::limits::SHARD_CHAIN_MAX;

use crate::Config;
use crate::reader::problem::Reader;
use crate::reader::references::ShardRef;
use crate::reader::value::Value;
use crate::sections::listener::Protocol;
use crate::sections::shard::{ShardConfig, ShardKeySource};

/// The length of the shortest chain that is too long.
const TOO_LONG: usize = SHARD_CHAIN_MAX + 1;

/// The rules that can follow each rule, and the properties of the chains that begin with it.
#[derive(Debug)]
pub(crate) struct Chains {
    next: Vec<BTreeSet<ShardRef>>,
    reached: Vec<ChainProperties>,
}

/// The properties of all chains of rules that begin with one rule.
#[derive(Clone, Copy, Debug, PartialEq)]
struct ChainProperties {
    /// The number of rules in the longest chain, counted up to `TOO_LONG + 1`.
    length: usize,
    /// A rule whose key is the server name of a TLS hello.
    by_hello: Option<ShardRef>,
    /// A rule whose key is a part of an HTTP request.
    by_request: Option<ShardRef>,
}

impl ChainProperties {
    /// Returns what the key of one rule needs.
    fn for_rule(rule: ShardRef, shard: &ShardConfig) -> ChainProperties {
        let mut reached = ChainProperties {
            length: 1,
            by_hello: None,
            by_request: None,
        };
        for key in &shard.key {
            match key.source {
                ShardKeySource::ClientAddress(_) | ShardKeySource::Random(_) => {}
                ShardKeySource::Sni(_) => reached.by_hello = Some(rule),
                _ => reached.by_request = Some(rule),
            }
        }
        reached
    }

    /// Adds what can be reached from a rule that follows.
    fn with(self, next: ChainProperties) -> ChainProperties {
        ChainProperties {
            length: self.length.max(1 + next.length),
            by_hello: self.by_hello.or(next.by_hello),
            by_request: self.by_request.or(next.by_request),
        }
    }
}

impl Chains {
    pub(crate) fn from_config(config: &Config) -> Chains {
        let shards = config.shards.iter();
        let next: Vec<_> = shards.map(|shard| shard.next_rules()).collect();
        let own: Vec<ChainProperties> = (0..)
            .map(ShardRef)
            .zip(&config.shards)
            .map(|(rule, shard)| ChainProperties::for_rule(rule, shard))
            .collect();
        let mut reached = own.clone();
        // Each round sees one rule further. In a circle the length grows with each round.
        for _ in 0..TOO_LONG {
            let further = own.iter().zip(&next).map(|(own, next)| {
                let next = next.iter().filter_map(|rule| reached.get(rule.0));
                next.fold(*own, |sum, next| sum.with(*next))
            });
            reached = further.collect();
        }
        Chains { next, reached }
    }

    /// Reports whether a changed rule has the same chains as before.
    pub(crate) fn are_same(rule: ShardRef, before: &ShardConfig, now: &ShardConfig) -> bool {
        ChainProperties::for_rule(rule, before) == ChainProperties::for_rule(rule, now)
            && before.next_rules() == now.next_rules()
    }

    /// Returns the chains of a configuration with further or changed rules. Returns `None` if one
    /// is too long, or if the listeners of a previous rule must be checked again.
    pub(crate) fn changed(&self, config: &Config) -> Option<Chains> {
        let chains = Chains::from_config(config);
        let are_short = chains.reached.iter().all(|now| now.length < TOO_LONG);
        let need_same = self
            .reached
            .iter()
            .zip(&chains.reached)
            .all(|(before, now)| {
                before.by_hello.is_some() == now.by_hello.is_some()
                    && before.by_request.is_some() == now.by_request.is_some()
            });
        (are_short && need_same).then_some(chains)
    }

    /// Returns the rules that can directly follow a rule.
    pub(super) fn after(&self, rule: ShardRef) -> impl Iterator<Item = ShardRef> {
        self.next.get(rule.0).into_iter().flatten().copied()
    }

    /// Reports whether a rule on the way from `first` takes its key from a TLS hello.
    pub(super) fn need_hello(&self, first: ShardRef) -> bool {
        let reached = self.reached.get(first.0);
        reached.is_some_and(|reached| reached.by_hello.is_some())
    }

    /// Notes each circle, and each chain that is too long.
    pub(crate) fn check(&self, config: &Config, root: &Value<'_>, reader: &mut Reader<'_>) {
        let written = root.get("shard").map_or(&[][..], Value::items);
        let mut seen = vec![false; self.next.len()];
        for (rule, reached) in (0..).map(ShardRef).zip(&self.reached) {
            let (path, what, fix) = match reached.length {
                TOO_LONG => {
                    let path = std::iter::successors(Some(rule), |rule| self.longest(*rule));
                    let what = format!("more than {SHARD_CHAIN_MAX} rules in a row");
                    (
                        path.collect(),
                        what,
                        "join the keys of some of them in one rule",
                    )
                }
                length if length > TOO_LONG => {
                    let Some(circle) = self.circle(rule, &mut seen) else {
                        continue;
                    };
                    let what = "routes back to itself".to_owned();
                    (circle, what, "let one of these rules route to a group")
                }
                _ => continue,
            };
            let names = path
                .iter()
                .map(|rule| &*config.shard(*rule).name)
                .collect::<Vec<_>>()
                .join(" -> ");
            if let Some(written) = written.get(path[0].0) {
                reader.error(written.place, format!("{what}: {names}"), fix);
            }
        }
    }

    /// Returns the next rule of the longest chain.
    fn longest(&self, rule: ShardRef) -> Option<ShardRef> {
        let next = self.next[rule.0].iter().copied();
        next.max_by_key(|next| self.reached[next.0].length)
    }

    /// Returns the circle that the longest chain from `rule` runs into, with its first rule again
    /// at the end. Stops at rules that were `seen` before.
    fn circle(&self, rule: ShardRef, seen: &mut [bool]) -> Option<Vec<ShardRef>> {
        let mut path: Vec<ShardRef> = Vec::new();
        let mut next = Some(rule);
        while let Some(rule) = next.filter(|rule| !seen[rule.0]) {
            seen[rule.0] = true;
            path.push(rule);
            next = self.longest(rule);
        }
        let start = path.iter().position(|rule| Some(*rule) == next)?;
        path.extend(next);
        Some(path.split_off(start))
    }

    /// Checks that a listener of this protocol can provide the keys of the rule `first` and of all
    /// rules to which it leads. Errors are reported at `written`.
    pub(crate) fn check_keys(
        &self,
        first: ShardRef,
        config: &Config,
        protocol: Protocol,
        written: &Value<'_>,
        reader: &mut Reader<'_>,
    ) {
        let Some(reached) = self.reached.get(first.0) else {
            return;
        };
        let (rule, key, listener, fix) = match protocol {
            Protocol::Http => (
                reached.by_hello,
                "the sni key",
                "an http listener",
                "use a rule whose key is host",
            ),
            Protocol::Tcp => (
                reached.by_request,
                "the key",
                "a tcp listener",
                "use a rule whose key is client_address, random or sni",
            ),
        };
        let Some(rule) = rule else { return };
        let of = if rule == first {
            "this rule".to_owned()
        } else {
            format!(
                "rule {:?}, to which this one leads,",
                &*config.shard(rule).name
            )
        };
        let what = format!("{key} of {of} is not available on {listener}");
        reader.error(written.place, what, fix);
    }
}
