//! The space for buffered bodies: what all workers of a node may keep in memory and in files.
//!
//! The limits are shared by the workers, because a part for each would be too small for one body on
//! a machine with many cores. They are checked before a body grows and without a lock, so each body
//! may exceed them by one receive or one write. A body that is refused may still grow if the space
//! is taken back from another one (`worker/reclaim.rs`).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, Sender};
use std::task::Waker;

use weir_balance::admission::holders::HeldResource;
use weir_balance::admission::shortage::{Reclaimer, ResourceShortage};
use weir_balance::backends::availability::ClientMark;
use weir_base::id::WorkerId;
use weir_base::slab::Key;
use weir_config::BufferConfig;
use weir_runtime::fs::buffer_files::{FileId, FileJob, FileOperation, FileRequest, JobReply};
use weir_telemetry::counter::Counter;
use weir_telemetry::stats::WorkerStats;

/// Number of counters over which client addresses are spread. Those that meet share their limit.
const CLIENT_BUCKETS: usize = 4096;

/// Once half of the space is in use, a client may have one part in this many. Before that there is
/// no such limit, because all clients may come from the address of one proxy.
const CLIENT_SHARE: u64 = 8;

/// A client with no more than one part in this many loses only bodies that have stalled.
const PROTECTED_SHARE: u64 = 128;

/// One part in this many of the memory is left to bodies that are searched. They fail without it,
/// and a download that moves cannot give its memory back.
const SEARCH_SHARE: u64 = 4;

/// Bodies may get one part in this many before it has been taken back from others.
const DEBT_SHARE: u64 = 4;

/// Number of bytes that a worker may have on their way to the disk, if `memory_max` is less.
const PENDING_BYTES_MIN: u64 = 16 * 1024 * 1024;

/// Minimum time between two warnings of a node.
const WARNING_SECONDS: u64 = 60;

/// The space of a node for buffered bodies.
pub struct BufferSpace {
    config: BufferConfig,
    memory: SpaceBudget,
    /// The bytes of `memory` in bodies that are searched.
    searched: AtomicU64,
    files: SpaceBudget,
    disk: Sender<FileRequest>,
    next_file: AtomicU64,
    /// The time of the last warning, in seconds since 1970.
    warned: AtomicU64,
}

impl BufferSpace {
    /// Creates the space. `disk` leads to the thread that has the files.
    #[must_use]
    pub fn new(config: &BufferConfig, disk: Sender<FileRequest>) -> BufferSpace {
        BufferSpace {
            config: config.clone(),
            memory: SpaceBudget::new(config.memory_max.0),
            searched: AtomicU64::new(0),
            files: SpaceBudget::new(config.files_max.0),
            disk,
            next_file: AtomicU64::new(0),
            warned: AtomicU64::new(0),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SpaceKind {
    Memory,
    Files,
}

/// The bytes in use of one kind of space.
struct SpaceBudget {
    max: u64,
    /// Counts no client with more than half of `max`. Every body may have a few receives without
    /// asking, so one client with very many of them could otherwise leave nothing to the others.
    used: AtomicU64,
    by_client: Box<[AtomicU64]>,
    shortage: Arc<ResourceShortage>,
}

impl SpaceBudget {
    fn new(max: u64) -> SpaceBudget {
        SpaceBudget {
            max,
            used: AtomicU64::new(0),
            by_client: (0..CLIENT_BUCKETS).map(|_| AtomicU64::new(0)).collect(),
            shortage: Arc::default(),
        }
    }

    fn held_by(&self, client: ClientMark) -> u64 {
        self.by_client[client.bucket(CLIENT_BUCKETS)].load(Relaxed)
    }

    /// Reports whether `client` may take `bytes` more.
    fn permits(&self, client: ClientMark, bytes: u64) -> bool {
        let used = self.used.load(Relaxed) + bytes;
        let own = self.held_by(client) + bytes;
        used <= self.max / 2 || used <= self.max && own <= self.max / CLIENT_SHARE
    }

    /// Records that a body of `client` has grown or shrunk, also in the `gauge` of its worker.
    fn resize(&self, client: ClientMark, before: u64, after: u64, gauge: &Counter) {
        let change = after.wrapping_sub(before);
        if change != 0 {
            let own = self.by_client[client.bucket(CLIENT_BUCKETS)].fetch_add(change, Relaxed);
            let counted = |own: u64| own.min(self.max / 2);
            let growth = counted(own.wrapping_add(change)).wrapping_sub(counted(own));
            self.used.fetch_add(growth, Relaxed);
            gauge.add(change);
        }
    }
}

/// A worker's access to the space of its node.
pub(crate) struct BufferStore {
    space: Arc<BufferSpace>,
    stats: Arc<WorkerStats>,
    reply: JobReply,
    results: Receiver<FileJob>,
    /// Indexed by [`SpaceKind`].
    reclaimers: [Reclaimer; 2],
    /// Number of bytes in the jobs that have not come back.
    pending_bytes: u64,
    /// The worker's share of the free memory of the node, in bytes.
    free_memory: u64,
    /// True while the node is overloaded, so that bodies get no further memory.
    pub(crate) is_overloaded: bool,
    /// The reason for the next warning.
    trouble: Option<SpaceTrouble>,
}

#[derive(Clone, Copy)]
enum SpaceTrouble {
    Full,
    Disk(rustix::io::Errno),
}

impl BufferStore {
    pub(crate) fn new(
        space: Arc<BufferSpace>,
        worker: WorkerId,
        stats: Arc<WorkerStats>,
        waker: Waker,
    ) -> Self {
        let (sender, results) = mpsc::channel();
        BufferStore {
            reclaimers: [&space.memory, &space.files]
                .map(|budget| Reclaimer::new(Arc::clone(&budget.shortage), worker, waker.clone())),
            space,
            stats,
            reply: JobReply {
                results: sender,
                worker: waker,
            },
            results,
            pending_bytes: 0,
            free_memory: u64::MAX,
            is_overloaded: false,
            trouble: None,
        }
    }

    /// Reports whether a body of `client` may grow in memory.
    pub(crate) fn has_memory(&self, client: ClientMark) -> bool {
        let memory = &self.space.memory;
        let searched = self.space.searched.load(Relaxed);
        let reserved = (memory.max / SEARCH_SHARE).saturating_sub(searched);
        !self.is_overloaded
            && memory.permits(client, 1)
            && memory.used.load(Relaxed) + reserved < memory.max
    }

    /// Reports whether `client` may write to a file that grows by `growth` bytes.
    pub(crate) fn may_write(&self, client: ClientMark, growth: u64) -> bool {
        // If the disk hangs, its jobs outlive their bodies, whose limits no longer cover them.
        let pending_max = self.space.memory.max.max(PENDING_BYTES_MIN);
        let is_moving = self.pending_bytes < pending_max.min(self.free_memory);
        is_moving
            && (growth == 0
                || self.space.files.permits(client, growth)
                || self.displace(SpaceKind::Files, client, growth))
    }

    /// Asks for space that `client` was refused. Returns whether another body will lose it.
    fn displace(&self, kind: SpaceKind, client: ClientMark, bytes: u64) -> bool {
        let budget = self.budget(kind);
        let reclaimer = &self.reclaimers[kind as usize];
        let debt_max = budget.max / DEBT_SHARE;
        if reclaimer.is_largest(holder(client)) {
            // It may be a proxy, whose stalled bodies must not keep out its other ones.
            return reclaimer.request(None, bytes, debt_max);
        }
        budget.held_by(client) <= budget.max / CLIENT_SHARE
            && reclaimer.request(Some(holder(client)), bytes, debt_max)
    }

    /// Reports whether so much space is in use that bodies may be refused.
    pub(crate) fn is_scarce(&self, kind: SpaceKind) -> bool {
        let budget = self.budget(kind);
        budget.max > 0 && budget.used.load(Relaxed) >= budget.max / 2
    }

    /// Returns the holding of a body; `None` if its client may keep it whoever needs the space.
    pub(crate) fn holding(
        &self,
        kind: SpaceKind,
        id: Key,
        usage: SpaceUsage,
        is_stalled: bool,
    ) -> Option<HeldResource<Key>> {
        let budget = self.budget(kind);
        let amount = match kind {
            SpaceKind::Memory => usage.memory,
            SpaceKind::Files => usage.file,
        };
        let is_large = budget.held_by(usage.client) > budget.max / PROTECTED_SHARE;
        (amount > 0 && (is_stalled || is_large)).then_some(HeldResource {
            id,
            client: holder(usage.client),
            amount,
            is_stalled,
        })
    }

    pub(crate) fn reclaimer(&mut self, kind: SpaceKind) -> &mut Reclaimer {
        &mut self.reclaimers[kind as usize]
    }

    fn budget(&self, kind: SpaceKind) -> &SpaceBudget {
        match kind {
            SpaceKind::Memory => &self.space.memory,
            SpaceKind::Files => &self.space.files,
        }
    }

    /// Keeps the bytes on their way to the disk below the worker's share of the free memory, if
    /// that is limited. Aborting their requests would not free them.
    pub(crate) fn set_free_memory(&mut self, bytes: Option<u64>) {
        self.free_memory = bytes.unwrap_or(u64::MAX);
    }

    /// Returns an empty lease for a body of `client`.
    pub(crate) fn lease(&self, client: ClientMark) -> MemoryLease {
        MemoryLease {
            space: Arc::clone(&self.space),
            stats: Arc::clone(&self.stats),
            client,
            bytes: 0,
        }
    }

    pub(crate) fn lease_for_search(&self, client: ClientMark) -> SearchLease {
        SearchLease {
            memory: self.lease(client),
            granted: 0,
        }
    }

    /// Returns the lease of a new, empty file for a body of `client`.
    pub(super) fn new_file(&self, client: ClientMark) -> FileLease {
        FileLease {
            space: Arc::clone(&self.space),
            stats: Arc::clone(&self.stats),
            client,
            id: FileId(self.space.next_file.fetch_add(1, Relaxed)),
            bytes: 0,
        }
    }

    pub(crate) fn submit(&mut self, job: FileJob) {
        self.pending_bytes += job.bytes();
        let _ = self
            .space
            .disk
            .send(FileRequest::Job(job, self.reply.clone()));
    }

    /// Reports whether jobs have not come back yet.
    #[inline]
    pub(crate) fn has_jobs(&self) -> bool {
        self.pending_bytes > 0
    }

    pub(crate) fn next_finished(&mut self) -> Option<FileJob> {
        let job = self.results.try_recv().ok()?;
        self.pending_bytes -= job.bytes();
        let stats = &self.stats.buffering;
        if let Some(error) = job.error {
            stats.file_errors.inc();
            self.trouble = Some(SpaceTrouble::Disk(error));
        } else if job.operation == FileOperation::Write {
            stats.written_bytes.add(job.bytes());
        }
        Some(job)
    }

    /// Counts a body that has found no space.
    pub(crate) fn count_full(&mut self) {
        self.stats.buffering.full.inc();
        self.trouble.get_or_insert(SpaceTrouble::Full);
    }

    /// Logs what went wrong since the last call, unless the node has just logged such a warning.
    pub(crate) fn warn(&mut self, unix_seconds: u64) {
        let Some(trouble) = self.trouble.take() else {
            return;
        };
        let due = self.space.warned.fetch_update(Relaxed, Relaxed, |last| {
            (unix_seconds.abs_diff(last) >= WARNING_SECONDS).then_some(unix_seconds)
        });
        match trouble {
            _ if due.is_err() => {}
            SpaceTrouble::Full => tracing::warn!(
                "no space to buffer bodies, so slow clients occupy backends and long bodies are \
                 not searched; raise memory_max or files_max in [buffer]"
            ),
            SpaceTrouble::Disk(error) => tracing::warn!(
                "cannot buffer bodies in {}: {error}; check the disk, or set directory in [buffer]",
                self.space.config.directory.display()
            ),
        }
    }
}

fn holder(client: ClientMark) -> u64 {
    client.bucket(CLIENT_BUCKETS) as u64
}

/// The bytes that are counted for a body.
#[derive(Clone, Copy)]
pub(crate) struct SpaceUsage {
    client: ClientMark,
    memory: u64,
    file: u64,
}

/// Counts the memory of a body until it is dropped.
pub(crate) struct MemoryLease {
    space: Arc<BufferSpace>,
    stats: Arc<WorkerStats>,
    client: ClientMark,
    bytes: u64,
}

impl MemoryLease {
    /// Returns what is counted for its body, whose file has this size.
    pub(crate) fn usage(&self, file: u64) -> SpaceUsage {
        SpaceUsage {
            client: self.client,
            memory: self.bytes,
            file,
        }
    }

    pub(crate) fn resize(&mut self, bytes: u64) {
        let gauge = &self.stats.buffering.memory_bytes;
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.space.memory.resize(self.client, before, bytes, gauge);
    }
}

impl Drop for MemoryLease {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Counts the memory of a body that is searched until it is dropped.
pub(crate) struct SearchLease {
    memory: MemoryLease,
    /// Its size when it was last permitted to grow.
    granted: u64,
}

impl SearchLease {
    /// Reports whether its body may grow, if need be at the cost of another one.
    pub(crate) fn may_grow(&mut self, store: &BufferStore) -> bool {
        let MemoryLease { client, bytes, .. } = self.memory;
        let space = &store.space;
        let may_grow = !store.is_overloaded
            && (space.searched.load(Relaxed) < space.memory.max / SEARCH_SHARE
                || space.memory.permits(client, 1)
                || store.displace(
                    SpaceKind::Memory,
                    client,
                    bytes.saturating_sub(self.granted),
                ));
        if may_grow {
            self.granted = bytes;
        }
        may_grow
    }

    pub(crate) fn usage(&self) -> SpaceUsage {
        self.memory.usage(0)
    }

    pub(crate) fn resize(&mut self, bytes: u64) {
        let change = bytes.wrapping_sub(self.memory.bytes);
        self.memory.space.searched.fetch_add(change, Relaxed);
        self.memory.resize(bytes);
    }
}

impl Drop for SearchLease {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// Keeps the file of a body, and counts its size, until it is dropped.
pub(super) struct FileLease {
    space: Arc<BufferSpace>,
    stats: Arc<WorkerStats>,
    client: ClientMark,
    id: FileId,
    bytes: u64,
}

impl FileLease {
    pub(super) fn id(&self) -> FileId {
        self.id
    }

    pub(super) fn size(&self) -> u64 {
        self.bytes
    }

    /// Sets the size. A file that shrinks to nothing is closed.
    pub(super) fn resize(&mut self, bytes: u64) {
        let gauge = &self.stats.buffering.file_bytes;
        let before = std::mem::replace(&mut self.bytes, bytes);
        self.space.files.resize(self.client, before, bytes, gauge);
        if before > 0 && bytes == 0 {
            // The thread outlives the workers.
            let _ = self.space.disk.send(FileRequest::Close(self.id));
        }
    }
}

impl Drop for FileLease {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_gets_half_of_the_space_and_each_further_one_an_eighth() {
        let budget = SpaceBudget::new(800);
        let gauge = Counter::default();
        let taken = [1, 2, 3, 4, 5, 6].map(|number: u64| {
            let client = ClientMark::from(number);
            let mut own = 0;
            while budget.permits(client, 10) {
                budget.resize(client, own, own + 10, &gauge);
                own += 10;
            }
            own
        });
        assert_eq!(taken, [400, 100, 100, 100, 100, 0]);
        budget.resize(ClientMark::from(1), 400, 0, &gauge);
        assert_eq!(gauge.read(), 400);
        assert!(budget.permits(ClientMark::from(6), 100));
    }

    #[test]
    fn client_with_many_short_bodies_leaves_space_for_others() {
        let budget = SpaceBudget::new(800);
        let gauge = Counter::default();
        let greedy = ClientMark::from(1_u64);
        let other = ClientMark::from(2_u64);
        (0..30).for_each(|_| budget.resize(greedy, 0, 70, &gauge));
        assert_eq!(gauge.read(), 2100);
        assert!(!budget.permits(greedy, 1));
        assert!(budget.permits(other, 100));
        (0..30).for_each(|_| budget.resize(greedy, 70, 0, &gauge));
        assert!(budget.permits(greedy, 400) && !budget.permits(greedy, 401));
    }

    #[test]
    fn writes_that_wait_for_the_disk_stay_below_the_free_memory() {
        let space = BufferSpace::new(&BufferConfig::default(), mpsc::channel().0);
        let mut store = BufferStore::new(
            Arc::new(space),
            WorkerId(0),
            Arc::default(),
            Waker::noop().clone(),
        );
        store.pending_bytes = 2 << 20;
        assert!(store.may_write(ClientMark::from(1), 1));
        store.set_free_memory(Some(1 << 20));
        assert!(!store.may_write(ClientMark::from(1), 1));
    }
}
