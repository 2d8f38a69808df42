//! Memory and descriptors of the nodes over the second half of a long run.
//!
//! A new process would hide a leak. So after the first minutes, the first node keeps its process,
//! and the second is only upgraded, which shows descriptors that pile up from one upgrade to the
//! next. The others are still killed and restarted.

use std::fmt;
use std::time::Duration;

use crate::node::Node;
use crate::schedule::ToNode;
use crate::support::observe;

/// The node whose process stays.
pub const KEPT: usize = 0;

/// The node whose process is replaced only by upgrades.
const UPGRADED: usize = 1;

/// The time from which they are spared. It is early, because the histories of a new process take an
/// hour to fill.
const SPARED_FROM: Duration = Duration::from_secs(2 * 60);

/// Shorter runs are reported but not judged, because pools and histories are still filling.
const JUDGED_FROM: Duration = Duration::from_secs(20 * 60);

/// Allowed growth of memory, besides a twentieth.
const MEMORY_SLACK: u64 = 1 << 20;

/// Allowed growth of descriptors; pooled connections come and go.
const DESCRIPTOR_SLACK: u64 = 10;

/// The readings of all nodes.
pub struct Growth {
    span: Duration,
    nodes: Vec<Readings>,
}

#[derive(Clone, Default)]
struct Readings {
    pids: Vec<u32>,
    memory: Vec<u64>,
    descriptors: Vec<u64>,
}

impl Growth {
    /// Creates the record of a run of this length; zero for a short run, which has no readings.
    pub fn new(nodes: usize, span: Duration) -> Growth {
        Growth {
            span,
            nodes: vec![Readings::default(); nodes],
        }
    }

    /// Returns the node that gets a fault: the drawn one, unless it has to keep its process.
    pub fn victim(&self, drawn: usize, what: ToNode, elapsed: Duration) -> usize {
        let count = self.nodes.len();
        if self.span.is_zero() || elapsed < SPARED_FROM.min(self.span / 4) {
            return drawn % count;
        }
        let first = match what {
            ToNode::ClockAhead | ToNode::Pause => KEPT,
            ToNode::Upgrade => UPGRADED,
            ToNode::ClockBack
            | ToNode::End
            | ToNode::Kill
            | ToNode::KillAndStart
            | ToNode::KillAtChange => UPGRADED + 1,
        };
        first + drawn % (count - first)
    }

    /// Takes a reading of each node, if the second half has begun.
    pub fn read(&mut self, nodes: &[Node], elapsed: Duration) {
        if self.span.is_zero() || elapsed < self.span / 2 {
            return;
        }
        for (node, readings) in nodes.iter().zip(&mut self.nodes) {
            let pid = node.pid();
            readings.pids.push(pid);
            readings.memory.push(observe::anonymous_bytes(pid));
            readings.descriptors.push(observe::descriptors(pid) as u64);
        }
    }

    /// Returns what has grown too much.
    pub fn leaks(&self) -> Vec<String> {
        let mut leaks = Vec::new();
        if self.span < JUDGED_FROM {
            return leaks;
        }
        assert_eq!(self.nodes[KEPT].processes(), 1);
        let (early, late) = early_and_late(&self.nodes[KEPT].memory);
        if late > early + early / 20 + MEMORY_SLACK {
            leaks.push(format!("n{KEPT}: memory from {early} to {late} bytes"));
        }
        for node in [KEPT, UPGRADED] {
            let (early, late) = early_and_late(&self.nodes[node].descriptors);
            if late > early + DESCRIPTOR_SLACK {
                leaks.push(format!("n{node}: descriptors from {early} to {late}"));
            }
        }
        leaks
    }
}

impl Readings {
    fn processes(&self) -> usize {
        self.pids.chunk_by(PartialEq::eq).count()
    }
}

impl fmt::Display for Growth {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nodes[KEPT].pids.is_empty() {
            return Ok(());
        }
        let remark = if self.span < JUDGED_FROM {
            " (too short to judge)"
        } else {
            ""
        };
        writeln!(
            out,
            "second half, tenth percentiles of its first and last third{remark}:"
        )?;
        for (node, readings) in self.nodes.iter().enumerate() {
            let memory = early_and_late(&readings.memory);
            let descriptors = early_and_late(&readings.descriptors);
            writeln!(
                out,
                "  n{node}: memory {} to {} KiB, descriptors {} to {}, processes: {}",
                memory.0 / 1024,
                memory.1 / 1024,
                descriptors.0,
                descriptors.1,
                readings.processes(),
            )?;
        }
        Ok(())
    }
}

/// Returns the tenth percentiles of the first and of the last third. A leak raises the lowest
/// readings too. The median depends on where a third begins: whenever all backends hang, some 50
/// connections are opened, and then stay in the pool for a minute.
fn early_and_late(values: &[u64]) -> (u64, u64) {
    let third = values.len().div_ceil(3);
    let low = |part: &[u64]| {
        let mut sorted = part.to_vec();
        sorted.sort_unstable();
        sorted[third / 10]
    };
    (low(&values[..third]), low(&values[values.len() - third..]))
}

#[test]
fn steady_growth_is_a_leak_and_a_spike_is_not() {
    let leaks = |memory: fn(u64) -> u64, descriptors: fn(u64) -> u64| {
        let readings = Readings {
            pids: vec![7; 300],
            memory: (0..300).map(memory).collect(),
            descriptors: (0..300).map(descriptors).collect(),
        };
        let growth = Growth {
            span: JUDGED_FROM,
            nodes: vec![readings; 3],
        };
        growth.leaks().len()
    };
    let spike = |round| if round == 299 { 1 << 30 } else { 20 << 20 };
    assert_eq!(leaks(spike, |round| 80 + round % 9), 0);
    let bursts = |round| if round % 60 < 30 { 95 } else { 150 };
    assert_eq!(leaks(|_| 20 << 20, bursts), 0);
    assert_eq!(leaks(|round| (20 << 20) + round * 16_384, |_| 80), 1);
    assert_eq!(leaks(|_| 20 << 20, |round| 80 + round / 10), 2);
}
