//! The use of limited resources by this process: descriptors, memory, and the time its cgroup loses
//! waiting for memory.
//!
//! A sample is a few system calls on files that stay open, cheap enough to be taken ten times a
//! second, and is shared with the other threads. Since Linux 6.2 the size of `/proc/self/fd` is the
//! number of descriptors, so they need not be listed. Both versions of cgroups are supported.
//! Memory that the kernel could reclaim at once (the cache of files that are not mapped, mostly
//! logs and buffered bodies) is subtracted. It is read only if much of the limit is used, because
//! adding it up is not cheap for the kernel.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;
use rustix::process::{Resource, getrlimit};

/// A limit of 2^62 bytes or more counts as no limit: cgroup version 1 reports the largest possible
/// number if there is none.
const UNLIMITED: u64 = 1 << 62;

/// The reclaimable memory of a cgroup is read only if the cgroup uses at least this part of its
/// limit, in thousandths.
const CLOSE_LOOK: u64 = 500;

/// The open files that tell the use of resources, and the latest sample. Without files (the
/// default), every sample says that nothing is used.
#[derive(Debug, Default)]
pub struct ResourceSampler {
    latest: ArcSwap<ResourceSample>,
    taken: AtomicU64,
    descriptors: Option<File>,
    statm: Option<File>,
    page: u64,
    groups: Vec<MemoryGroup>,
    stall: Option<File>,
}

/// The files of a cgroup: the cgroup of this process, or one above it.
#[derive(Debug)]
struct MemoryGroup {
    used: File,
    limit: File,
    stat: File,
    version: &'static CgroupVersion,
}

/// The names that differ between the versions of cgroups: of two files, and in `memory.stat`.
#[derive(Debug)]
struct CgroupVersion {
    used: &'static str,
    limit: &'static str,
    inactive_cache: &'static str,
    active_cache: &'static str,
    mapped_cache: &'static str,
    /// True if the queues of sockets count against the limit.
    counts_sockets: bool,
}

const V1: CgroupVersion = CgroupVersion {
    used: "memory.usage_in_bytes",
    limit: "memory.limit_in_bytes",
    inactive_cache: "total_inactive_file",
    active_cache: "total_active_file",
    mapped_cache: "total_mapped_file",
    counts_sockets: false,
};

const V2: CgroupVersion = CgroupVersion {
    used: "memory.current",
    limit: "memory.max",
    inactive_cache: "inactive_file",
    active_cache: "active_file",
    mapped_cache: "file_mapped",
    counts_sockets: true,
};

/// The use of resources at one time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResourceSample {
    /// Sequence number, from 1; 0 before the first sample.
    pub number: u64,
    /// Open descriptors, and their limit; zeros if unknown.
    pub descriptors: (u64, u64),
    pub memory: MemoryUsage,
}

/// Memory of the process, and of the cgroup that is closest to its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Resident bytes of the process.
    pub resident: u64,
    /// Bytes of a cgroup that cannot be reclaimed, and its limit; zeros without a limit.
    pub cgroup: (u64, u64),
    /// Part of the last ten seconds in which a task in the cgroup waited for memory, in
    /// thousandths.
    pub stall: u32,
}

impl ResourceSampler {
    /// Opens the files of this process.
    #[must_use]
    pub fn open() -> ResourceSampler {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        let folders = CgroupPaths::find(&own, &mounts);
        let mut groups = Vec::new();
        if let Some((root, inside)) = &folders.unified {
            groups.extend(
                each_above(root, inside).filter_map(|folder| MemoryGroup::open(&folder, &V2)),
            );
        }
        if let Some((root, inside)) = &folders.memory {
            groups.extend(
                each_above(root, inside).filter_map(|folder| MemoryGroup::open(&folder, &V1)),
            );
        }
        let stall = (folders.unified.as_ref())
            .and_then(|(root, inside)| File::open(root.join(inside).join("memory.pressure")).ok());
        ResourceSampler {
            latest: ArcSwap::default(),
            taken: AtomicU64::new(0),
            descriptors: File::open("/proc/self/fd").ok(),
            statm: File::open("/proc/self/statm").ok(),
            page: rustix::param::page_size() as u64,
            groups,
            stall,
        }
    }

    /// Takes a sample now and publishes it to the other threads.
    pub fn read(&self) -> ResourceSample {
        let descriptors = self.descriptors();
        let memory = self.memory();
        let sample = ResourceSample {
            number: self.taken.fetch_add(1, Ordering::Relaxed) + 1,
            descriptors,
            memory,
        };
        self.latest.store(Arc::new(sample));
        sample
    }

    /// Returns the latest sample of any thread, without a system call or lock.
    #[must_use]
    pub fn latest(&self) -> ResourceSample {
        **self.latest.load()
    }

    /// Reports whether the queues of sockets count against the limit of the cgroup.
    #[must_use]
    pub fn counts_sockets(&self) -> bool {
        self.groups.iter().any(|group| group.version.counts_sockets)
    }

    fn descriptors(&self) -> (u64, u64) {
        let open = self
            .descriptors
            .as_ref()
            .and_then(|folder| folder.metadata().ok());
        let limit = getrlimit(Resource::Nofile).current;
        (open.map_or(0, |folder| folder.len()), limit.unwrap_or(0))
    }

    fn memory(&self) -> MemoryUsage {
        let pages = self.statm.as_ref().and_then(|statm| {
            let text = read(statm)?;
            text.split(' ').nth(1)?.parse::<u64>().ok()
        });
        let tightest =
            self.groups
                .iter()
                .filter_map(MemoryGroup::read)
                .max_by_key(|(used, limit)| {
                    u128::from(*used) * 1_000_000 / u128::from((*limit).max(1))
                });
        let stall = self.stall.as_ref().and_then(read);
        MemoryUsage {
            resident: pages.unwrap_or(0) * self.page,
            cgroup: tightest.unwrap_or_default(),
            stall: stall.as_deref().and_then(stalled).unwrap_or(0),
        }
    }
}

impl MemoryGroup {
    fn open(folder: &Path, version: &'static CgroupVersion) -> Option<MemoryGroup> {
        Some(MemoryGroup {
            used: File::open(folder.join(version.used)).ok()?,
            limit: File::open(folder.join(version.limit)).ok()?,
            stat: File::open(folder.join("memory.stat")).ok()?,
            version,
        })
    }

    /// Returns the bytes that cannot be reclaimed, and the limit; `None` without a limit.
    fn read(&self) -> Option<(u64, u64)> {
        let limit: u64 = read(&self.limit)?.trim().parse().ok()?;
        let used: u64 = read(&self.used)?.trim().parse().ok()?;
        if limit >= UNLIMITED {
            return None;
        }
        if u128::from(used) * 1000 < u128::from(limit) * u128::from(CLOSE_LOOK) {
            return Some((used, limit));
        }
        let stat = read(&self.stat).unwrap_or_default();
        let bytes = |wanted: &str| {
            let mut lines = stat.lines().filter_map(|line| line.split_once(' '));
            let line = lines.find(|(name, _)| *name == wanted);
            line.and_then(|(_, bytes)| bytes.parse::<u64>().ok())
                .unwrap_or(0)
        };
        let names = self.version;
        let unmapped = bytes(names.active_cache).saturating_sub(bytes(names.mapped_cache));
        let reclaimable = bytes(names.inactive_cache) + unmapped;
        Some((used.saturating_sub(reclaimable), limit))
    }
}

/// Reads the file from its beginning.
fn read(file: &File) -> Option<String> {
    /// `memory.stat` has about 2 KB, and the value needed is in its first half.
    const BYTES: usize = 8192;
    let mut bytes = [0; BYTES];
    let count = file.read_at(&mut bytes, 0).ok()?;
    String::from_utf8(bytes[..count].to_vec()).ok()
}

/// Parses `some avg10=1.25 avg60=...` into thousandths.
fn stalled(text: &str) -> Option<u32> {
    let line = text.lines().find(|line| line.starts_with("some "))?;
    let percent: f64 = line
        .split("avg10=")
        .nth(1)?
        .split(' ')
        .next()?
        .parse()
        .ok()?;
    Some((percent.clamp(0.0, 100.0) * 10.0).round() as u32)
}

/// Returns the folder `inside` under `root` and all folders above it up to `root`, the innermost
/// first.
fn each_above(root: &Path, inside: &Path) -> impl Iterator<Item = PathBuf> {
    inside.ancestors().map(|folder| root.join(folder))
}

/// The cgroups of this process, each as its mount point and the path inside it.
#[derive(Debug, Default, PartialEq, Eq)]
struct CgroupPaths {
    unified: Option<(PathBuf, PathBuf)>,
    memory: Option<(PathBuf, PathBuf)>,
}

impl CgroupPaths {
    /// Finds the cgroups in the contents of `/proc/self/cgroup` and `/proc/self/mounts`.
    fn find(own: &str, mounts: &str) -> CgroupPaths {
        let mut folders = CgroupPaths::default();
        for line in own.lines() {
            let mut parts = line.splitn(3, ':');
            let (Some(_), Some(controllers), Some(inside)) =
                (parts.next(), parts.next(), parts.next())
            else {
                continue;
            };
            let inside = PathBuf::from(inside.trim_start_matches('/'));
            let of_memory = controllers.split(',').any(|name| name == "memory");
            if controllers.is_empty() {
                let root = mount(mounts, "cgroup2", None);
                folders.unified = root.map(|root| (root, inside));
            } else if of_memory {
                let root = mount(mounts, "cgroup", Some("memory"));
                folders.memory = root.map(|root| (root, inside));
            }
        }
        folders
    }
}

/// Returns where a file system of type `kind`, with this option, is mounted.
fn mount(mounts: &str, kind: &str, option: Option<&str>) -> Option<PathBuf> {
    let found = mounts.lines().find_map(|line| {
        let mut fields = line.split(' ');
        let mount_point = fields.nth(1)?;
        let file_system = fields.next()?;
        let options = fields.next()?;
        let has_option = option.is_none_or(|option| options.split(',').any(|word| word == option));
        (file_system == kind && has_option).then_some(mount_point)
    });
    found.map(PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newly_opened_descriptors_are_counted() {
        let gauges = ResourceSampler::open();
        let (before, limit) = gauges.descriptors();
        assert!(before > 2 && limit > before, "{before} of {limit}");
        let held: Vec<File> = (0..200)
            .filter_map(|_| File::open("/dev/null").ok())
            .collect();
        let (after, _) = gauges.descriptors();
        // Other tests of this process open and close descriptors, too.
        assert!(
            after + 100 >= before + held.len() as u64,
            "{before}, {after}"
        );
    }

    #[test]
    fn resident_memory_of_the_process_is_read() {
        let gauges = ResourceSampler::open();
        assert!(gauges.memory().resident > 1 << 20, "{:?}", gauges.memory());
    }

    #[test]
    fn sample_of_one_thread_is_visible_to_all() {
        let gauges = ResourceSampler::open();
        assert_eq!(gauges.latest(), ResourceSample::default());
        let read = std::thread::scope(|scope| scope.spawn(|| gauges.read()).join().unwrap());
        assert_eq!((read.number, gauges.latest()), (1, read));
        assert!(read.descriptors.0 > 2 && read.memory.resident > 1 << 20);
        assert_eq!(gauges.read().number, 2);
    }

    #[test]
    fn cgroup_paths_are_found_for_both_versions() {
        let mounts = "proc /proc proc rw 0 0\n\
                      cgroup /sys/fs/cgroup/cpu cgroup rw,cpu 0 0\n\
                      cgroup /sys/fs/cgroup/memory cgroup rw,relatime,memory 0 0\n\
                      cgroup2 /sys/fs/cgroup/unified cgroup2 rw,relatime 0 0\n";
        let own = "4:memory:/a/b\n1:cpu:/\n0::/c:d\nnonsense\n";
        let found = CgroupPaths::find(own, mounts);
        let at = |root: &str, inside: &str| Some((PathBuf::from(root), PathBuf::from(inside)));
        assert_eq!(found.memory, at("/sys/fs/cgroup/memory", "a/b"));
        assert_eq!(found.unified, at("/sys/fs/cgroup/unified", "c:d"));
        assert_eq!(CgroupPaths::find("", mounts), CgroupPaths::default());
        assert_eq!(CgroupPaths::find(own, ""), CgroupPaths::default());
        let (root, inside) = found.memory.unwrap();
        let all: Vec<PathBuf> = each_above(&root, &inside).collect();
        let expected = ["/a/b", "/a", "/"].map(|end| format!("/sys/fs/cgroup/memory{end}"));
        assert_eq!(all, expected.map(PathBuf::from));
    }

    fn group(used: &str, limit: &str, stat: &str) -> Option<(u64, u64)> {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("memory.current", used),
            ("memory.max", limit),
            ("memory.stat", stat),
        ] {
            fs::write(folder.path().join(name), text).unwrap();
        }
        MemoryGroup::open(folder.path(), &V2).unwrap().read()
    }

    #[test]
    fn reclaimable_memory_does_not_count_as_used() {
        let stat = "anon 100\nfile 800\ninactive_file 500\nactive_file 300\nfile_mapped 100\n";
        assert_eq!(group("900\n", "1000\n", stat), Some((200, 1000)));
        assert_eq!(
            group("400\n", "1000\n", stat),
            Some((400, 1000)),
            "not read below half of the limit"
        );
        assert_eq!(group("900\n", "max\n", stat), None);
        assert_eq!(group("900\n", "9223372036854771712\n", stat), None);
        assert_eq!(group("x", "1000", stat), None);
        assert_eq!(group("900\n", "1000\n", ""), Some((900, 1000)));
    }

    #[test]
    fn stall_time_is_parsed_into_thousandths() {
        let text = "some avg10=12.34 avg60=1.00 avg300=0.00 total=1\nfull avg10=99.00";
        assert_eq!(stalled(text), Some(123));
        assert_eq!(stalled("full avg10=1.00"), None);
        assert_eq!(stalled("some avg10="), None);
    }
}
