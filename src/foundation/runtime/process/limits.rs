//! The kernel's limits for this process: descriptors, locked memory and core dumps.
//!
//! The first two are raised at start as far as the kernel allows, because the defaults (1,024
//! descriptors in many shells) are for programs that do not hold a descriptor per client. A pure
//! function decides what to request; the kernel may reject it, so the limits in force are read
//! back.

use std::fs;
use std::os::fd::RawFd;

use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::net;

/// Bytes of locked memory below which glommio refuses to start an executor.
pub const MEMLOCK_BYTES_MIN: u64 = 512 * 1024;

/// Bytes of locked memory for each worker. glommio pins 192 KiB; the rest is for rings.
const MEMLOCK_BYTES_PER_WORKER: u64 = 256 * 1024;

/// Bytes of locked memory requested: enough for the rings of all workers.
const MEMLOCK_BYTES_WANTED: u64 = 64 * 1024 * 1024;

/// Maximum number of descriptors of a process if the kernel does not report it: its built-in
/// default.
const NR_OPEN_DEFAULT: u64 = 1 << 20;

/// Number of descriptors that do not belong to connections: rings, eventfds, listening sockets,
/// logs.
const DESCRIPTORS_RESERVED: u64 = 256;

/// Bounds for the initial size of the descriptor table. An entry takes 8 bytes of kernel memory.
const TABLE_ENTRIES_MIN: u64 = 1 << 16;
const TABLE_ENTRIES_MAX: u64 = 1 << 22;

/// A soft limit, and how far it may be raised. `None` is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceLimit {
    /// The limit in force.
    pub soft: Option<u64>,
    /// The maximum to which `soft` may be raised without privileges.
    pub hard: Option<u64>,
}

/// Raises the limit on descriptors, if possible to `/proc/sys/fs/nr_open`; returns the limit in
/// force.
#[must_use]
pub fn raise_descriptors() -> u64 {
    let nr_open = fs::read_to_string("/proc/sys/fs/nr_open")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(NR_OPEN_DEFAULT);
    raise(Resource::Nofile, nr_open).soft.unwrap_or(nr_open)
}

/// Enlarges the descriptor table to `wanted` entries, within `limit`.
///
/// Linux doubles the table on demand. If threads share it, the thread that needs the entry then
/// waits for an RCU grace period, which stops a worker for 5 to 25 ms.
pub fn reserve_descriptors(wanted: u64, limit: u64) {
    let count = wanted
        .clamp(TABLE_ENTRIES_MIN, TABLE_ENTRIES_MAX)
        .min(limit);
    // If this fails, the table grows on demand.
    if let (Ok(any), Ok(count)) = (net::spare(), RawFd::try_from(count)) {
        let _ = fcntl_dupfd_cloexec(any, count - 1);
    }
}

/// Raises the limit on locked memory; returns the limit in force, `None` for no limit.
#[must_use]
pub fn raise_memlock() -> Option<u64> {
    raise(Resource::Memlock, MEMLOCK_BYTES_WANTED).soft
}

/// Disables core dumps, because they would contain private keys; `prlimit --core=unlimited --pid`
/// enables them again. Returns false if a program in `core_pattern` still gets them.
#[must_use]
pub fn disable_core_dumps() -> bool {
    // With 0, the kernel would still pass dumps to a program in `core_pattern`; with 1 it does not.
    let limit = Rlimit {
        current: Some(1),
        maximum: getrlimit(Resource::Core).maximum,
    };
    // This fails only if the hard limit is 0. Then only a program in `core_pattern` gets dumps.
    setrlimit(Resource::Core, limit).is_ok()
        || fs::read("/proc/sys/kernel/core_pattern").is_ok_and(|pattern| !pattern.starts_with(b"|"))
}

/// Returns the limit on descriptors that `connections` connections need, if load is shed from
/// `usable_percent` of the limit on. Each has one descriptor to the client and one upstream.
#[must_use]
pub fn descriptors_needed(connections: u64, usable_percent: u32) -> u64 {
    let used = connections
        .saturating_mul(2)
        .saturating_add(DESCRIPTORS_RESERVED);
    used.saturating_mul(100).div_ceil(usable_percent.into())
}

/// Returns the bytes of locked memory that a process with io_uring needs.
#[must_use]
pub fn memlock_needed(workers: usize) -> u64 {
    (workers as u64 * MEMLOCK_BYTES_PER_WORKER).max(MEMLOCK_BYTES_MIN)
}

/// Requests the limits of [`attempts`] until the kernel grants one; returns the limit in force.
fn raise(resource: Resource, wanted: u64) -> ResourceLimit {
    for attempt in attempts(read(resource), wanted) {
        let limit = Rlimit {
            current: attempt.soft,
            maximum: attempt.hard,
        };
        if setrlimit(resource, limit).is_ok() {
            break;
        }
    }
    read(resource)
}

fn read(resource: Resource) -> ResourceLimit {
    let limit = getrlimit(resource);
    ResourceLimit {
        soft: limit.current,
        hard: limit.maximum,
    }
}

/// Returns the limits to request, best first: `wanted` with the hard limit raised to it (a
/// privilege), then what the hard limit allows. A limit is never lowered.
fn attempts(now: ResourceLimit, wanted: u64) -> Vec<ResourceLimit> {
    if now.soft.is_none_or(|limit| limit >= wanted) {
        return Vec::new();
    }
    if now.hard.is_none_or(|limit| limit >= wanted) {
        let soft = Some(wanted);
        return vec![ResourceLimit { soft, ..now }];
    }
    let privileged = ResourceLimit {
        soft: Some(wanted),
        hard: Some(wanted),
    };
    let allowed = ResourceLimit {
        soft: now.hard,
        ..now
    };
    vec![privileged, allowed]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(soft: u64, hard: u64) -> ResourceLimit {
        ResourceLimit {
            soft: Some(soft),
            hard: Some(hard),
        }
    }

    #[test]
    fn a_low_hard_limit_is_raised_when_privileged_and_used_up_otherwise() {
        assert_eq!(
            attempts(limit(1024, 4096), 1_048_576),
            [limit(1_048_576, 1_048_576), limit(4096, 4096)]
        );
    }

    #[test]
    fn a_high_hard_limit_is_left_alone() {
        assert_eq!(
            attempts(limit(1024, 524_288), 65_536),
            [limit(65_536, 524_288)]
        );
        let unlimited = ResourceLimit {
            soft: Some(1024),
            hard: None,
        };
        let raised = ResourceLimit {
            soft: Some(65_536),
            hard: None,
        };
        assert_eq!(attempts(unlimited, 65_536), [raised]);
    }

    #[test]
    fn limits_are_never_lowered() {
        assert_eq!(attempts(limit(4096, 4096), 1024), []);
        let unlimited = ResourceLimit {
            soft: None,
            hard: None,
        };
        assert_eq!(attempts(unlimited, 1024), []);
    }

    #[test]
    fn connection_needs_two_descriptors_below_the_threshold_of_overload() {
        assert_eq!(descriptors_needed(10_000, 100), 20_256);
        assert_eq!(descriptors_needed(10_000, 85), 23_831);
    }

    #[test]
    fn descriptor_limit_is_raised_on_this_machine() {
        let before = read(Resource::Nofile);
        let after = raise_descriptors();
        assert!(before.soft.is_none_or(|soft| after >= soft));
        assert!(
            before
                .hard
                .is_none_or(|hard| after >= hard.min(NR_OPEN_DEFAULT))
        );
    }
}
