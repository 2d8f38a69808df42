//! The choice of CPUs that workers are pinned to.
//!
//! There is at most one worker per CPU, because workers that share one wait for each other in every
//! iteration. `auto` takes every CPU this process may use, but no more than its cgroup's quota pays
//! for: with a quota of two CPUs on a machine of 64, 64 workers would all be stopped for most of
//! every period.
//!
//! Workers are pinned only to CPUs that are weir's own. A process that uses a part of its CPUs has
//! neighbours, such as other containers, which would all choose the same ones.
//!
//! Beside `control_cpu`, workers are placed where they disturb each other least: whole cores
//! before hyperthread siblings, and the CPUs of one NUMA node before those of the next, because
//! tables and counters are then read from near memory. Node 0 comes first; if the network card is
//! attached to another node, the operator lists the CPUs explicitly. The result is ordered by node
//! and CPU number, so that neighbouring worker numbers are neighbours in the machine.
//!
//! A machine whose `/sys` is masked (some sandboxes) counts as one node of whole cores.

use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::Path;

use weir_base::limits::WORKERS_MAX;

/// The workers requested by the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WorkerPlacement {
    /// One on every CPU this process may use.
    Auto,
    /// This number of workers, placed well.
    Count(usize),
    /// Exactly these CPUs, in this order.
    List(Vec<usize>),
}

/// A CPU, numbered as in the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpu {
    pub id: usize,
    /// The NUMA node it belongs to.
    pub node: usize,
    /// 0 for the first hardware thread of its physical core, 1 for the second, and so on.
    pub sibling: usize,
    /// Whether this process may run on it.
    pub allowed: bool,
}

/// The CPUs of this machine, and how many of them may be kept busy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topology {
    /// Every CPU that is online.
    pub cpus: Vec<Cpu>,
    /// Number of CPUs that the cgroup's quota allows to keep busy.
    pub quota: usize,
}

/// The reason why the workers cannot be placed as requested.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CpusError {
    /// The CPU for the control thread may not be used by this process, or is its only one.
    ControlCpu {
        cpu: usize,
        /// The CPUs it may use.
        allowed: Vec<usize>,
    },
    /// The list is empty or the count zero.
    None,
    /// A CPU in the list may not be used by this process.
    NotAllowed {
        cpu: usize,
        /// The CPUs it may use.
        allowed: Vec<usize>,
    },
    /// A CPU in the list does not exist or is offline.
    NoSuchCpu {
        cpu: usize,
        /// The CPUs that exist.
        online: Vec<usize>,
    },
    /// A CPU is listed twice.
    Repeated(usize),
    /// More workers than CPUs beside that of the control thread.
    TooManyBesideControl {
        /// Number of workers requested.
        wanted: usize,
        /// CPUs that are left for them.
        left: Vec<usize>,
    },
    /// More workers than CPUs.
    TooMany {
        /// Number of workers requested.
        wanted: usize,
        /// CPUs this process may use.
        allowed: Vec<usize>,
    },
}

impl fmt::Display for CpusError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CpusError::ControlCpu { cpu, allowed } if allowed.contains(cpu) => write!(
                f,
                "control_cpu: CPU {cpu} is the only one this process may use, and the workers need \
                 another; remove the key"
            ),
            CpusError::ControlCpu { cpu, allowed } => write!(
                f,
                "control_cpu: CPU {cpu} is not among those this process may use ({})",
                ranges(allowed)
            ),
            CpusError::TooManyBesideControl { wanted, left } => write!(
                f,
                "workers: {wanted} workers requested, but control_cpu leaves CPUs for {} ({}); \
                 \"auto\" uses all of them",
                left.len(),
                ranges(left)
            ),
            CpusError::None => f.write_str("workers: at least one worker is needed"),
            CpusError::NotAllowed { cpu, allowed } => write!(
                f,
                "workers: CPU {cpu} is not among those this process may use ({}); \
                 see taskset, a cpuset cgroup or systemd's CPUAffinity= and AllowedCPUs=",
                ranges(allowed)
            ),
            CpusError::NoSuchCpu { cpu, online } => write!(
                f,
                "workers: CPU {cpu} does not exist or is offline (online: {})",
                ranges(online)
            ),
            CpusError::Repeated(cpu) => write!(
                f,
                "workers: CPU {cpu} is listed twice; two workers on one CPU would compete for it"
            ),
            CpusError::TooMany { wanted, allowed } => write!(
                f,
                "workers: {wanted} workers requested, but this process may use {} CPUs ({}); \
                 \"auto\" uses all of them",
                allowed.len(),
                ranges(allowed)
            ),
        }
    }
}

impl std::error::Error for CpusError {}

/// Returns the CPU of each worker, or `None` for each if the kernel should place them.
///
/// # Errors
/// When the machine does not have the listed CPUs.
pub fn assign(
    topology: &Topology,
    wanted: &WorkerPlacement,
) -> Result<Vec<Option<usize>>, CpusError> {
    let allowed = topology.allowed().len();
    let cpus = match *wanted {
        WorkerPlacement::Count(count) if count > allowed => {
            tracing::warn!("workers: starting {allowed} instead of {count}, one for each CPU");
            placed(topology, allowed)?
        }
        _ => choose(topology, wanted)?,
    };
    let takes_all = cpus.len().min(topology.quota) == allowed;
    let are_own = takes_all || matches!(wanted, WorkerPlacement::List(_));
    Ok(cpus.into_iter().map(|cpu| are_own.then_some(cpu)).collect())
}

/// Returns the best CPU for each worker, by worker number.
fn choose(topology: &Topology, wanted: &WorkerPlacement) -> Result<Vec<usize>, CpusError> {
    match wanted {
        WorkerPlacement::Auto => {
            let count = topology.quota.clamp(1, WORKERS_MAX);
            let allowed = topology.allowed().len().max(1);
            placed(topology, count.min(allowed))
        }
        WorkerPlacement::Count(count) => placed(topology, *count),
        WorkerPlacement::List(cpus) => listed(topology, cpus),
    }
}

/// Returns the CPU of each worker, if the control thread has the CPU `control` to itself.
///
/// # Errors
/// When the machine does not have the requested CPUs.
pub fn choose_beside(
    topology: &Topology,
    wanted: &WorkerPlacement,
    control: usize,
) -> Result<Vec<usize>, CpusError> {
    let allowed = topology.allowed();
    if !allowed.contains(&control) || allowed.len() == 1 {
        let cpu = control;
        return Err(CpusError::ControlCpu { cpu, allowed });
    }
    let mut rest = topology.clone();
    rest.cpus.retain(|cpu| cpu.id != control);
    match choose(&rest, wanted) {
        Err(CpusError::TooMany { wanted, allowed }) => Err(CpusError::TooManyBesideControl {
            wanted,
            left: allowed,
        }),
        chosen => chosen,
    }
}

fn placed(topology: &Topology, count: usize) -> Result<Vec<usize>, CpusError> {
    let mut candidates: Vec<Cpu> = topology.cpus.clone();
    candidates.retain(|cpu| cpu.allowed);
    if count == 0 {
        return Err(CpusError::None);
    }
    if count > candidates.len().min(WORKERS_MAX) {
        return Err(CpusError::TooMany {
            wanted: count,
            allowed: topology.allowed(),
        });
    }
    candidates.sort_by_key(|cpu| (cpu.sibling, cpu.node, cpu.id));
    candidates.truncate(count);
    candidates.sort_by_key(|cpu| (cpu.node, cpu.id));
    Ok(candidates.iter().map(|cpu| cpu.id).collect())
}

fn listed(topology: &Topology, cpus: &[usize]) -> Result<Vec<usize>, CpusError> {
    if cpus.is_empty() {
        return Err(CpusError::None);
    }
    let mut seen = BTreeSet::new();
    for &cpu in cpus {
        match topology.cpus.iter().find(|known| known.id == cpu) {
            None => {
                let online = topology.cpus.iter().map(|known| known.id).collect();
                return Err(CpusError::NoSuchCpu { cpu, online });
            }
            Some(known) if !known.allowed => {
                let allowed = topology.allowed();
                return Err(CpusError::NotAllowed { cpu, allowed });
            }
            Some(_) => {}
        }
        if !seen.insert(cpu) {
            return Err(CpusError::Repeated(cpu));
        }
    }
    if cpus.len() > WORKERS_MAX {
        return Err(CpusError::TooMany {
            wanted: cpus.len(),
            allowed: topology.allowed(),
        });
    }
    Ok(cpus.to_vec())
}

impl Topology {
    /// Reads the topology of this machine, as far as this process may use it.
    #[must_use]
    pub fn read() -> Topology {
        let allowed: Vec<usize> = core_affinity::get_core_ids()
            .unwrap_or_default()
            .iter()
            .map(|core| core.id)
            .collect();
        let quota = std::thread::available_parallelism().map_or(1, usize::from);
        Topology::from_sys(Path::new("/sys/devices/system"), &allowed, quota)
    }

    /// Reads a topology from a tree like `/sys/devices/system`; where information is missing, it
    /// assumes one node of whole cores.
    #[must_use]
    fn from_sys(root: &Path, allowed: &[usize], quota: usize) -> Topology {
        let mut ids: BTreeSet<usize> = allowed.iter().copied().collect();
        ids.extend(read_list(&root.join("cpu/online")));
        let nodes: Vec<(usize, Vec<usize>)> = read_list(&root.join("node/online"))
            .into_iter()
            .map(|node| {
                (
                    node,
                    read_list(&root.join(format!("node/node{node}/cpulist"))),
                )
            })
            .collect();
        let cpus = ids
            .into_iter()
            .map(|id| {
                let node = nodes.iter().find(|(_, cpus)| cpus.contains(&id));
                let path = root.join(format!("cpu/cpu{id}/topology/thread_siblings_list"));
                let siblings = read_list(&path);
                Cpu {
                    id,
                    node: node.map_or(0, |(node, _)| *node),
                    sibling: siblings.iter().position(|&other| other == id).unwrap_or(0),
                    allowed: allowed.contains(&id),
                }
            })
            .collect();
        Topology { cpus, quota }
    }

    fn allowed(&self) -> Vec<usize> {
        let allowed = self.cpus.iter().filter(|cpu| cpu.allowed);
        allowed.map(|cpu| cpu.id).collect()
    }
}

fn read_list(path: &Path) -> Vec<usize> {
    fs::read_to_string(path).map_or_else(|_| Vec::new(), |text| parse_list(&text))
}

/// Parses the kernel's list format, `0-3,8`; invalid parts are skipped.
#[must_use]
pub fn parse_list(text: &str) -> Vec<usize> {
    let mut list = Vec::new();
    for part in text.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        if let (Ok(first), Ok(last)) = (first.trim().parse(), last.trim().parse::<usize>()) {
            list.extend(first..=last);
        }
    }
    list
}

/// Formats a list for people, the inverse of [`parse_list`].
fn ranges(cpus: &[usize]) -> String {
    let mut runs: Vec<(usize, usize)> = Vec::new();
    for &cpu in cpus {
        match runs.last_mut() {
            Some((_, last)) if *last + 1 == cpu => *last = cpu,
            _ => runs.push((cpu, cpu)),
        }
    }
    let strings: Vec<String> = runs
        .iter()
        .map(|(first, last)| {
            if first == last {
                first.to_string()
            } else {
                format!("{first}-{last}")
            }
        })
        .collect();
    strings.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns two nodes of two physical cores with two threads each, numbered as Linux does on
    /// such a machine: siblings of 0..4 are 4..8.
    fn two_nodes() -> Topology {
        let cpus = (0..8).map(|id| Cpu {
            id,
            node: (id % 4) / 2,
            sibling: id / 4,
            allowed: true,
        });
        Topology {
            cpus: cpus.collect(),
            quota: 8,
        }
    }

    #[test]
    fn auto_takes_every_cpu_grouped_by_node() {
        let cpus = choose(&two_nodes(), &WorkerPlacement::Auto).unwrap();
        assert_eq!(cpus, [0, 1, 4, 5, 2, 3, 6, 7]);
    }

    #[test]
    fn workers_are_pinned_only_to_listed_cpus_or_to_all() {
        use WorkerPlacement::{Auto, Count, List};
        for (wanted, quota, workers, pinned) in [
            (Auto, 8, 8, 8),
            (Auto, 2, 2, 0),
            (Count(2), 8, 2, 0),
            (Count(8), 2, 8, 0),
            (Count(9), 8, 8, 8),
            (List(vec![3]), 2, 1, 1),
        ] {
            let topology = Topology {
                quota,
                ..two_nodes()
            };
            let cpus = assign(&topology, &wanted).unwrap();
            assert_eq!(
                (cpus.len(), cpus.iter().flatten().count()),
                (workers, pinned),
                "{wanted:?}"
            );
        }
    }

    #[test]
    fn auto_takes_no_more_than_the_quota_pays_for() {
        let mut topology = two_nodes();
        topology.quota = 2;
        assert_eq!(choose(&topology, &WorkerPlacement::Auto).unwrap(), [0, 1]);
    }

    #[test]
    fn few_workers_get_whole_cores_of_one_node_first() {
        let topology = two_nodes();
        assert_eq!(choose(&topology, &WorkerPlacement::Count(1)).unwrap(), [0]);
        assert_eq!(
            choose(&topology, &WorkerPlacement::Count(2)).unwrap(),
            [0, 1]
        );
        assert_eq!(
            choose(&topology, &WorkerPlacement::Count(4)).unwrap(),
            [0, 1, 2, 3]
        );
        assert_eq!(
            choose(&topology, &WorkerPlacement::Count(5)).unwrap(),
            [0, 1, 4, 2, 3]
        );
    }

    #[test]
    fn a_cpu_that_is_not_allowed_is_never_taken() {
        let mut topology = two_nodes();
        topology.cpus[0].allowed = false;
        topology.cpus[1].allowed = false;
        assert_eq!(
            choose(&topology, &WorkerPlacement::Count(2)).unwrap(),
            [2, 3]
        );
        assert_eq!(
            choose(&topology, &WorkerPlacement::List(vec![2, 1]))
                .unwrap_err()
                .to_string(),
            "workers: CPU 1 is not among those this process may use (2-7); \
             see taskset, a cpuset cgroup or systemd's CPUAffinity= and AllowedCPUs="
        );
    }

    #[test]
    fn workers_leave_out_the_cpu_of_the_control_thread() {
        let mut topology = two_nodes();
        let beside = |wanted, cpu| choose_beside(&topology, &wanted, cpu);
        let all = beside(WorkerPlacement::Auto, 0).unwrap();
        assert_eq!(all, [1, 4, 5, 2, 3, 6, 7]);
        assert_eq!(beside(WorkerPlacement::Count(2), 0).unwrap(), [1, 2]);
        let error = |wanted, cpu| beside(wanted, cpu).unwrap_err().to_string();
        assert!(error(WorkerPlacement::Count(8), 0).contains("leaves CPUs for 7 (1-7)"));
        assert!(error(WorkerPlacement::Auto, 8).contains("CPU 8 is not among those"));
        topology.cpus.truncate(1);
        let error = choose_beside(&topology, &WorkerPlacement::Auto, 0).unwrap_err();
        assert!(error.to_string().contains("is the only one"));
    }

    #[test]
    fn a_list_is_kept_in_its_order() {
        let wanted = WorkerPlacement::List(vec![6, 0, 3]);
        assert_eq!(choose(&two_nodes(), &wanted).unwrap(), [6, 0, 3]);
    }

    #[test]
    fn impossible_placement_is_an_error_that_lists_the_available_cpus() {
        let topology = two_nodes();
        let error = |wanted| choose(&topology, &wanted).unwrap_err().to_string();
        assert_eq!(
            error(WorkerPlacement::List(vec![0, 9])),
            "workers: CPU 9 does not exist or is offline (online: 0-7)"
        );
        assert!(error(WorkerPlacement::List(vec![1, 1])).contains("CPU 1 is listed twice"));
        assert!(error(WorkerPlacement::Count(9)).contains("may use 8 CPUs (0-7)"));
        assert!(error(WorkerPlacement::Count(0)).contains("at least one"));
        assert!(error(WorkerPlacement::List(vec![])).contains("at least one"));
    }

    #[test]
    fn cpu_lists_are_parsed_and_formatted() {
        assert_eq!(parse_list("0-2,5,7-8\n"), [0, 1, 2, 5, 7, 8]);
        assert_eq!(parse_list("\n"), Vec::<usize>::new());
        assert_eq!(ranges(&[0, 1, 2, 5, 7, 8]), "0-2,5,7-8");
    }

    #[test]
    fn topology_is_read_from_sysfs() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        write("cpu/online", "0-3\n");
        write("node/online", "0-1\n");
        write("node/node0/cpulist", "0,2\n");
        write("node/node1/cpulist", "1,3\n");
        for (cpu, siblings) in [(0, "0,2"), (1, "1,3"), (2, "0,2"), (3, "1,3")] {
            write(
                &format!("cpu/cpu{cpu}/topology/thread_siblings_list"),
                siblings,
            );
        }
        let topology = Topology::from_sys(root.path(), &[0, 1, 2], 3);
        let seen: Vec<_> = topology
            .cpus
            .iter()
            .map(|cpu| (cpu.id, cpu.node, cpu.sibling, cpu.allowed))
            .collect();
        let expected = [
            (0, 0, 0, true),
            (1, 1, 0, true),
            (2, 0, 1, true),
            (3, 1, 1, false),
        ];
        assert_eq!(seen, expected);
    }

    #[test]
    fn masked_sysfs_counts_as_one_node_of_whole_cores() {
        let root = tempfile::tempdir().unwrap();
        let topology = Topology::from_sys(root.path(), &[0, 1], 2);
        assert_eq!(choose(&topology, &WorkerPlacement::Auto).unwrap(), [0, 1]);
    }

    #[test]
    fn workers_can_be_placed_on_this_machine() {
        assert!(
            !choose(&Topology::read(), &WorkerPlacement::Auto)
                .unwrap()
                .is_empty()
        );
    }
}
