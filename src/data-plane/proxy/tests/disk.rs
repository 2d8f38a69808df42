//! The disk for buffered bodies: files in memory, whose jobs take virtual time and may fail.

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::Receiver;

use rustix::io::Errno;
use weir_fixtures::simulated::SeededRng;
use weir_runtime::fs::buffer_files::{FileJob, FileOperation, FileRequest};

use crate::tests::network::Network;

pub(super) struct Disk {
    requests: Receiver<FileRequest>,
    /// Requests in order, with the times at which they are done.
    pending: VecDeque<(u64, FileRequest)>,
    pub(super) files: BTreeMap<u64, Vec<u8>>,
    /// The size of the longest file so far.
    pub(super) longest: usize,
    rng: SeededRng,
    /// Longest time that a job takes, in microseconds.
    pub(super) delay_max: u64,
    pub(super) failing_writes_percent: u64,
    pub(super) failing_reads_percent: u64,
}

impl Disk {
    pub(super) fn new(requests: Receiver<FileRequest>, seed: u64) -> Disk {
        Disk {
            requests,
            pending: VecDeque::new(),
            files: BTreeMap::new(),
            longest: 0,
            rng: SeededRng::new(seed),
            delay_max: 200,
            failing_writes_percent: 0,
            failing_reads_percent: 0,
        }
    }

    /// Takes new requests, and does those that are due.
    pub(super) fn run(&mut self, network: &mut Network) {
        let now = network.clock.micros();
        for request in self.requests.try_iter() {
            let begins = self.pending.back().map_or(now, |last| last.0.max(now));
            let due = begins + 1 + self.rng.below(self.delay_max);
            network.interrupt_at(due);
            self.pending.push_back((due, request));
        }
        let blocks = self.pending.iter().map(|(_, request)| match request {
            FileRequest::Job(job, _) => job.blocks.len(),
            FileRequest::Close(_) => 0,
        });
        network.blocks_at_disk = blocks.sum();
        while let Some((_, request)) = self.pending.pop_front_if(|(due, _)| *due <= now) {
            match request {
                FileRequest::Job(mut job, reply) => {
                    job.error = self.perform(&mut job).err();
                    reply.send(job);
                    network.interrupt_at(now);
                }
                FileRequest::Close(file) => drop(self.files.remove(&file.0)),
            }
        }
    }

    fn perform(&mut self, job: &mut FileJob) -> Result<(), Errno> {
        let (start, end) = (job.offset as usize, (job.offset + job.bytes()) as usize);
        let file = self.files.entry(job.file.0).or_default();
        let mut at = start;
        match job.operation {
            FileOperation::Write if self.rng.percent(self.failing_writes_percent) => {
                return Err(Errno::NOSPC);
            }
            FileOperation::Read if self.rng.percent(self.failing_reads_percent) => {
                return Err(Errno::IO);
            }
            FileOperation::Write => {
                assert!(start <= file.len(), "a hole in a file");
                file.resize(file.len().max(end), 0);
                self.longest = self.longest.max(end);
                for block in &job.blocks {
                    file[at..at + block.len()].copy_from_slice(block.bytes());
                    at += block.len();
                }
            }
            FileOperation::Read => {
                for block in &mut job.blocks {
                    let length = block.len();
                    block.bytes_mut().copy_from_slice(&file[at..at + length]);
                    at += length;
                }
            }
        }
        Ok(())
    }
}
