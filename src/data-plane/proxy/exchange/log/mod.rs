//! What is kept of a request for operators: its access log record, and its label in lists.

pub(crate) mod carried;

use std::net::SocketAddr;

use weir_http::RequestHead;
use weir_telemetry::access_log::Readers;
use weir_telemetry::access_log::record_builder::RecordBuilder;

const METHOD_BYTES_MAX: usize = 16;
const HOST_BYTES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 189;

/// Maximum size of a record buffer that is kept for the next exchange, in bytes.
const RECORD_BYTES_MAX: usize = 1024;

/// The journal's data about a request. Nothing in it affects how the request is served.
#[derive(Default)]
pub(crate) struct RequestLog {
    /// The id of the request; 0 if it needs none.
    pub(crate) number: u64,
    pub(crate) readers: Readers,
    /// Its access log record; the strings are filled in once the head was parsed.
    pub(crate) record: RecordBuilder,
    pub(crate) label: RequestLabel,
}

impl RequestLog {
    /// Returns an empty record with the memory of the current one, unless that is large.
    #[inline(always)]
    pub(super) fn recycle_record(&mut self) -> RecordBuilder {
        if self.record.memory_bytes() > RECORD_BYTES_MAX {
            return RecordBuilder::default();
        }
        let mut record = std::mem::take(&mut self.record);
        record.clear();
        record
    }
}

/// The client, method, host and target of a request.
///
/// The bytes of a request are gone when it has been sent, so these are copied. They are cut to a
/// fixed size, which needs no allocation.
pub(crate) struct RequestLabel {
    /// Behind a trusted proxy, the client that the proxy names.
    pub(crate) client: Option<SocketAddr>,
    /// The ends of method, host and target in `text`.
    ends: [u8; 3],
    text: [u8; TEXT_BYTES_MAX],
}

impl Default for RequestLabel {
    #[inline(always)]
    fn default() -> RequestLabel {
        RequestLabel::EMPTY
    }
}

impl RequestLabel {
    pub(crate) const EMPTY: RequestLabel = RequestLabel {
        client: None,
        ends: [0; 3],
        text: [0; TEXT_BYTES_MAX],
    };

    #[inline(always)]
    pub(super) fn copy_from(&mut self, head: &RequestHead<'_, '_>) {
        self.set(head.method_text(), head.host(), head.target());
    }

    #[inline(always)]
    pub(super) fn set(&mut self, method: &[u8], host: &[u8], target: &[u8]) {
        let method = self.put(0, method, METHOD_BYTES_MAX);
        let host = self.put(method, host, HOST_BYTES_MAX);
        let target = self.put(host, target, TEXT_BYTES_MAX - host);
        self.ends = [method as u8, host as u8, target as u8];
    }

    /// Copies a string, and returns its end.
    #[inline(always)]
    fn put(&mut self, at: usize, text: &[u8], bytes_max: usize) -> usize {
        let length = text.len().min(bytes_max);
        self.text[at..at + length].copy_from_slice(&text[..length]);
        at + length
    }

    /// Whether the head is invalid, or was not complete in time. The strings are empty then.
    #[inline]
    pub(crate) fn is_unreadable(&self) -> bool {
        self.ends[0] == 0
    }

    /// Returns method, host and target.
    #[inline]
    pub(crate) fn strings(&self) -> [&[u8]; 3] {
        let [method, host, target] = self.ends.map(usize::from);
        let text = &self.text;
        [&text[..method], &text[method..host], &text[host..target]]
    }
}
