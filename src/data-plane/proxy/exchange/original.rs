//! The head of a request as its client sent it, which is kept so that the request can be routed
//! again if it has to wait.

use weir_base::cold::unlikely;
use weir_base::epoch::Epoch;

use super::body_key::BodyKeyScan;

/// Maximum size in bytes of a buffer that is kept for the next exchange.
const SPARE_BYTES_MAX: usize = 2048;

/// The head is copied for every request, because only later does it turn out which ones wait: a
/// pooled connection is dead, and the backend refuses a new one.
#[derive(Default)]
pub(crate) struct OriginalRequest {
    head: Vec<u8>,
    /// The length of the head as it was written for the backend, with its PROXY header.
    written: usize,
    routed_micros: u64,
    /// The epoch of the last table that has routed the request.
    epoch: Epoch,
    /// The result of scanning the body for a key.
    pub(crate) scan: Option<Box<BodyKeyScan>>,
}

impl OriginalRequest {
    #[inline(always)]
    pub(crate) fn keep(
        &mut self,
        head: &[u8],
        routed_micros: u64,
        epoch: Epoch,
        scan: Option<Box<BodyKeyScan>>,
    ) {
        self.head.extend_from_slice(head);
        self.routed_micros = routed_micros;
        self.epoch = epoch;
        self.scan = scan;
    }

    pub(crate) fn head(&self) -> &[u8] {
        &self.head
    }

    pub(crate) fn written(&self) -> usize {
        self.written
    }

    #[inline]
    pub(crate) fn set_written(&mut self, length: usize) {
        self.written = length;
    }

    /// Returns when the request was first routed, in microseconds since 1970.
    pub(crate) fn routed_micros(&self) -> u64 {
        self.routed_micros
    }

    pub(crate) fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub(crate) fn set_epoch(&mut self, epoch: Epoch) {
        self.epoch = epoch;
    }

    /// Stops counting the part of the body that was collected for a search.
    #[inline]
    pub(crate) fn release_memory(&mut self) {
        if let Some(scan) = unlikely(self.scan.as_mut()) {
            scan.release_memory();
        }
    }

    /// Returns an empty value with the memory of this one, unless that is large.
    #[inline(always)]
    pub(super) fn recycle(&mut self) -> OriginalRequest {
        let mut spare = OriginalRequest::default();
        if self.head.capacity() <= SPARE_BYTES_MAX {
            spare.head = std::mem::take(&mut self.head);
            spare.head.clear();
        }
        spare
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.head.capacity()
    }
}
