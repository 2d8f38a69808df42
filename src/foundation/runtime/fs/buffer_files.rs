//! Temporary files for bodies that do not fit in memory, and the thread that reads and writes them.
//!
//! A worker never touches a file: a disk can block for seconds, and even closing a large file takes
//! 20 ms. It sends a [`FileJob`] with the blocks, and gets both back. Jobs are done in order.
//! Rejected: file operations in the worker's ring, because each write wakes a kernel thread that
//! competes for the worker's CPU, and epoll would need a second way.
//!
//! The files have no names (`O_TMPFILE`), so the kernel frees them however the process ends.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Sender};
use std::task::Waker;

use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, preadv, pwritev, retry_on_intr};
use weir_base::slab::Key;

use crate::buffers::Segment;

/// Identifies a file among all that a process ever has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct FileId(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileOperation {
    /// Writes the blocks. The first write creates the file.
    Write,
    /// Overwrites the bytes of the blocks with those of the file.
    Read,
}

/// A read or a write, with the blocks that it needs.
pub struct FileJob {
    /// The connection on whose behalf it is done.
    pub owner: Key,
    pub file: FileId,
    pub operation: FileOperation,
    /// Position in the file, in bytes.
    pub offset: u64,
    pub blocks: Vec<Segment>,
    /// Set if the job has failed. The blocks of a write are unchanged then.
    pub error: Option<Errno>,
}

impl FileJob {
    /// Returns the number of bytes in its blocks.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.blocks.iter().map(|block| block.len() as u64).sum()
    }
}

/// The way back to the worker that has sent a job.
#[derive(Clone)]
pub struct JobReply {
    pub results: Sender<FileJob>,
    pub worker: Waker,
}

impl JobReply {
    /// Returns a finished job to its worker, unless that has ended.
    pub fn send(self, job: FileJob) {
        if self.results.send(job).is_ok() {
            self.worker.wake();
        }
    }
}

/// A message to the thread.
pub enum FileRequest {
    Job(FileJob, JobReply),
    /// Frees a file; there is no reply.
    Close(FileId),
}

/// Starts the thread `weir-buffer`, which ends when all senders are dropped. The channel has no
/// limit of its own: workers limit the bytes that they have in it.
///
/// # Errors
/// When the thread cannot be created.
pub fn spawn(directory: PathBuf) -> io::Result<Sender<FileRequest>> {
    let (sender, requests) = mpsc::channel();
    let thread = std::thread::Builder::new().name("weir-buffer".into());
    thread.spawn(move || {
        let mut files = TemporaryFiles::new(directory);
        for request in requests {
            match request {
                FileRequest::Job(mut job, reply) => {
                    job.error = files.perform(&mut job).err();
                    reply.send(job);
                }
                FileRequest::Close(file) => files.close(file),
            }
        }
    })?;
    Ok(sender)
}

/// Checks that files can be created in `directory`.
///
/// # Errors
/// The reason why they cannot.
pub fn check_directory(directory: &Path) -> io::Result<()> {
    Ok(create(directory).map(drop)?)
}

struct TemporaryFiles {
    directory: PathBuf,
    open: HashMap<FileId, TemporaryFile>,
    /// The size of all files in bytes.
    bytes: u64,
}

struct TemporaryFile {
    fd: OwnedFd,
    bytes: u64,
}

impl TemporaryFiles {
    fn new(directory: PathBuf) -> TemporaryFiles {
        TemporaryFiles {
            directory,
            open: HashMap::new(),
            bytes: 0,
        }
    }

    fn perform(&mut self, job: &mut FileJob) -> Result<(), Errno> {
        match job.operation {
            FileOperation::Write => self.write(job),
            FileOperation::Read => self.read(job),
        }
    }

    fn write(&mut self, job: &FileJob) -> Result<(), Errno> {
        let file = match self.open.entry(job.file) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(TemporaryFile {
                fd: create(&self.directory)?,
                bytes: 0,
            }),
        };
        let growth = (job.offset + job.bytes()).saturating_sub(file.bytes);
        // As much as the files take must stay free, for logs and other programs.
        if growth > 0 && free_bytes(&file.fd).is_some_and(|free| free < self.bytes + 2 * growth) {
            return Err(Errno::NOSPC);
        }
        file.bytes += growth;
        self.bytes += growth;
        let blocks = job.blocks.iter();
        let mut slices: Vec<_> = blocks.map(|block| IoSlice::new(block.bytes())).collect();
        let mut rest = &mut slices[..];
        let mut offset = job.offset;
        while !rest.is_empty() {
            let count = retry_on_intr(|| pwritev(&file.fd, rest, offset))?;
            if count == 0 {
                return Err(Errno::IO);
            }
            IoSlice::advance_slices(&mut rest, count);
            offset += count as u64;
        }
        Ok(())
    }

    fn read(&self, job: &mut FileJob) -> Result<(), Errno> {
        let file = self.open.get(&job.file).ok_or(Errno::BADF)?;
        let blocks = job.blocks.iter_mut().map(Segment::bytes_mut);
        let mut slices: Vec<_> = blocks.map(IoSliceMut::new).collect();
        let mut rest = &mut slices[..];
        let mut offset = job.offset;
        while !rest.is_empty() {
            let count = retry_on_intr(|| preadv(&file.fd, rest, offset))?;
            if count == 0 {
                return Err(Errno::IO);
            }
            IoSliceMut::advance_slices(&mut rest, count);
            offset += count as u64;
        }
        Ok(())
    }

    fn close(&mut self, file: FileId) {
        if let Some(file) = self.open.remove(&file) {
            self.bytes -= file.bytes;
        }
    }
}

/// Returns the free space on the disk of a file; `None` if the file system does not report it.
fn free_bytes(fd: &OwnedFd) -> Option<u64> {
    let disk = rustix::fs::fstatvfs(fd)
        .ok()
        .filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

const FLAGS: OFlags = OFlags::RDWR.union(OFlags::CLOEXEC).union(OFlags::EXCL);
const OWNER_ONLY: Mode = Mode::RUSR.union(Mode::WUSR);

/// Creates a file without a name.
fn create(directory: &Path) -> Result<OwnedFd, Errno> {
    match rustix::fs::open(directory, FLAGS | OFlags::TMPFILE, OWNER_ONLY) {
        Err(Errno::OPNOTSUPP | Errno::ISDIR) => create_and_unlink(directory),
        result => result,
    }
}

/// Creates a file and removes its name at once, for file systems without `O_TMPFILE`, such as NFS.
fn create_and_unlink(directory: &Path) -> Result<OwnedFd, Errno> {
    let path = directory.join(format!("weir-{:016x}", RandomState::new().hash_one(0)));
    let fd = rustix::fs::open(&path, FLAGS | OFlags::CREATE, OWNER_ONLY)?;
    rustix::fs::unlink(&path)?;
    Ok(fd)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buffers::BufPool;

    fn job(operation: FileOperation, offset: u64, strings: &[&str]) -> FileJob {
        let mut pool = BufPool::default();
        let blocks = strings.iter().map(|text| {
            let mut block = pool.empty();
            block.append(text.as_bytes());
            block
        });
        FileJob {
            owner: Key::new(0, 0),
            file: FileId(1),
            operation,
            offset,
            blocks: blocks.collect(),
            error: None,
        }
    }

    #[test]
    fn written_bytes_are_read_back_from_a_file_without_a_name() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = TemporaryFiles::new(directory.path().into());
        let mut write = job(FileOperation::Write, 0, &["one ", "two"]);
        assert_eq!(files.perform(&mut write), Ok(()));
        let mut read = job(FileOperation::Read, 2, &["..", "..."]);
        assert_eq!(files.perform(&mut read), Ok(()));
        let blocks: Vec<_> = read.blocks.iter().map(Segment::bytes).collect();
        assert_eq!(blocks, [&b"e "[..], b"two"]);
        let _other = create_and_unlink(directory.path()).unwrap();
        assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
        files.close(FileId(1));
        assert_eq!((files.open.len(), files.bytes), (0, 0));
    }

    #[test]
    fn read_beyond_the_end_fails_and_so_reveals_no_old_bytes() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = TemporaryFiles::new(directory.path().into());
        let mut write = job(FileOperation::Write, 0, &["one"]);
        assert_eq!(files.perform(&mut write), Ok(()));
        let mut read = job(FileOperation::Read, 0, &["secret"]);
        assert_eq!(files.perform(&mut read), Err(Errno::IO));
    }

    #[test]
    fn files_leave_half_of_the_free_space() {
        let directory = tempfile::tempdir().unwrap();
        let free = free_bytes(&create(directory.path()).unwrap()).unwrap();
        let mut files = TemporaryFiles::new(directory.path().into());
        let mut write = job(FileOperation::Write, free / 10 * 9, &["x"]);
        assert_eq!(files.perform(&mut write), Err(Errno::NOSPC));
    }
}
