//! Guarantees of all policies, and tests of each.

use std::sync::Arc;

use weir_base::drain::DrainTerms;
use weir_base::id::{BackendSlot, GroupSlot, WorkerId};
use weir_config::Queue;
use weir_hashing::{PlacementCache, hash_key};
use weir_telemetry::stats::PerWorker;

use super::*;
use crate::backends::auto_limit::AutoLimit;
use crate::backends::availability::{Availability, GroupStanding, LeavingMark};
use crate::backends::breaker::CircuitBreaker;
use crate::backends::judgement::{GroupHistory, Norms};
use crate::backends::limit::{Limited, QueueLimit};
use crate::backends::queue::WaitQueue;
use crate::backends::queue::claim::Fairness;
use crate::backends::retry_budget::RetryAllowance;
use crate::table::{
    AttemptRules, Backend, BackendChecks, BackendWithdrawal, FixedLimits, GroupCapacity,
    GroupJudgement, GroupParts, GroupPlacement, GroupTimeouts, GroupTransport, OnDown, Reuse, Tier,
};

mod adaptive;
mod backups;
mod placed;
mod promises;
mod shares;
mod standings;
mod turns;
mod zones;

pub(in super::super) const WORKERS: usize = 2;

/// Returns every policy, some with several settings.
fn policies() -> Vec<PolicySettings> {
    let kinds = PolicyKind::balancing().map(PolicySettings::from);
    let others = [least_request(16), bounded(PolicyKind::RingHash, Some(110))];
    kinds.chain(others).collect()
}

fn least_request(choices: u8) -> PolicySettings {
    PolicySettings {
        choices,
        ..PolicyKind::LeastRequest.into()
    }
}

fn bounded(kind: PolicyKind, bounded_load: Option<u32>) -> PolicySettings {
    PolicySettings {
        bounded_load,
        ..kind.into()
    }
}

/// Creates a group of backends with these weights.
fn weighted(policy: impl Into<PolicySettings>, weights: &[u16]) -> Group {
    changed(policy, weights, |_, _| {})
}

/// Creates a group of equal backends.
pub(in super::super) fn even(policy: impl Into<PolicySettings>, backends: usize) -> Group {
    weighted(policy, &vec![1; backends])
}

/// Creates a group like [`weighted`], with `change` applied to each backend before the policy is
/// built.
pub(in super::super) fn changed(
    policy: impl Into<PolicySettings>,
    weights: &[u16],
    change: impl Fn(u32, &mut Backend),
) -> Group {
    let mut board = LoadBoard::new(WORKERS);
    let mut standings = AvailabilityBoard::default();
    let stats = PerWorker::new(WORKERS);
    let backend = |(index, weight): (u32, &u16)| {
        let mut backend = Backend {
            slot: BackendSlot(index),
            id: Arc::from(format!("b{index}")),
            address: "127.0.0.1:9000".parse().unwrap(),
            identity: hash_key(0, format!("b{index}").as_bytes()),
            weight: *weight,
            tier: Tier::REGULAR,
            withdrawal: BackendWithdrawal::new(BackendState::Ready, DrainTerms::default()),
            labels: Vec::new(),
            checks: BackendChecks::default(),
            tls: None,
            limits: FixedLimits::default(),
            stats: stats.clone(),
            load: board.claim(index),
            shared_by: Box::default(),
            standing: standings.claim(index),
        };
        change(index, &mut backend);
        backend
    };
    let backends: Vec<Backend> = (0..).zip(weights).map(backend).collect();
    group_of(policy.into(), backends, &board, &standings)
}

fn group_of(
    policy: PolicySettings,
    backends: Vec<Backend>,
    board: &LoadBoard,
    standings: &AvailabilityBoard,
) -> Group {
    Group::new(GroupParts {
        slot: GroupSlot(0),
        config: Arc::default(),
        name: Arc::from("app"),
        required: Arc::default(),
        policy: Policy::new(
            policy,
            &backends,
            board,
            standings,
            &mut PlacementCache::default(),
        ),
        placement: GroupPlacement {
            key_seed: 1,
            hash_on: None,
            prefixes: None,
            sticky: None,
        },
        capacity: GroupCapacity {
            queue: QueueLimit {
                limits: Queue {
                    length_max: 0,
                    ..Queue::default()
                },
                waiting: WaitQueue::default(),
                fairness: Fairness::default(),
            },
            breaker: CircuitBreaker::default(),
            auto_limit: Arc::new(AutoLimit::new(&WaitQueue::default())),
        },
        judgement: GroupJudgement {
            norm: Norms::new(WORKERS).claim(0),
            history: GroupHistory::default(),
            outlier: Arc::default(),
        },
        transport: GroupTransport {
            connection: Arc::default(),
            http2: None,
            proxy_protocol: None,
            rules: None,
            idle_connections_max: 8,
            reuse: Reuse::Always,
            on_down: OnDown::Keep,
            legacy_responses: false,
            head_bytes_max: 16384,
        },
        attempts: AttemptRules {
            timeouts: GroupTimeouts::default(),
            retries_max: 2,
            retry: Arc::default(),
            retry_allowance: RetryAllowance::default(),
            hedge: None,
        },
        backends,
        load: LoadBoard::new(WORKERS).claim(0),
        standing: GroupStanding::new(WORKERS),
    })
}

/// Sets the load of a backend, spread over the workers.
fn load(group: &Group, backend: usize, in_flight: u32) {
    let load = &group.backends()[backend].load;
    load.set(WorkerId(0), in_flight / 2);
    load.set(WorkerId(1), in_flight - in_flight / 2);
}

fn one(
    group: &Group,
    state: &mut PickState,
    tried: &AttemptedBackends,
) -> Result<BackendIndex, NoPick> {
    pick(group, state, &PickRequest::new(tried, 0))
}

fn picks(group: &Group, state: &mut PickState, count: usize) -> Vec<u32> {
    let next = |_| one(group, state, &AttemptedBackends::NONE).unwrap().0;
    (0..count).map(next).collect()
}

/// Returns how often each backend was picked.
fn counts(group: &Group, picks: &[u32]) -> Vec<usize> {
    let mut counts = vec![0; group.backends().len()];
    for index in picks {
        counts[*index as usize] += 1;
    }
    counts
}

fn seeded(seed: u64) -> PickState {
    PickState::new(seed, WorkerId(0), GroupSlot(0))
}
