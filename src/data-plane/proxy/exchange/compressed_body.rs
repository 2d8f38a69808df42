//! The body of a response that is being compressed. Its content waits here until the compressor
//! gives it a turn.

use weir_balance::rules::compression::DIGESTS;
use weir_balance::rules::head::add_field;
use weir_base::limits::COMPRESSION_TURN_BYTES;
use weir_config::ContentCoding;
use weir_http::{Body, Rejection, write_chunk};
use weir_telemetry::stats::CompressionStats;

use super::encoders::{Encoder, Encoders};
use crate::transport::{ExchangeId, HELD_MAX};

/// The least that a turn counts as, in bytes: it takes time however little it compresses.
const TURN_BYTES_MIN: usize = 2048;

/// The body of a response that is being compressed.
pub(crate) struct CompressedBody {
    stage: CompressionStage,
    /// Content that waits for a turn.
    content: Vec<u8>,
    /// The number of the turn for which it waits.
    turn: Option<u64>,
    bytes_sent: u64,
}

enum CompressionStage {
    /// The head waits for the first turn, so that a short response takes one send. The algorithm is
    /// chosen then, from those that the client accepts.
    Head {
        head: Vec<u8>,
        codings: Vec<ContentCoding>,
    },
    Body(Encoder),
    Complete,
}

impl CompressedBody {
    /// Creates a body for a client that accepts these algorithms, the best first.
    pub(crate) fn new(codings: Vec<ContentCoding>) -> CompressedBody {
        let head = Vec::new();
        CompressedBody {
            stage: CompressionStage::Head { head, codings },
            content: Vec::new(),
            turn: None,
            bytes_sent: 0,
        }
    }

    /// Adds Content-Encoding to a head.
    pub(crate) fn name_coding(head: &mut Vec<u8>, coding: ContentCoding) {
        add_field(head, "Content-Encoding", coding.name().as_bytes());
    }

    /// Keeps the content in `input`, and the `head` if that is not empty. Returns how many bytes of
    /// `input` belong to the body.
    pub(super) fn receive(
        &mut self,
        head: Vec<u8>,
        source: &mut Body,
        input: &[u8],
        find_stop: impl FnMut(&[u8]) -> Option<usize>,
    ) -> Result<usize, Rejection> {
        if let CompressionStage::Head { head: kept, .. } = &mut self.stage
            && kept.is_empty()
        {
            *kept = head;
        }
        source.transcode_until(input, &mut self.content, find_stop)
    }

    /// Reports whether reading from the backend must pause because too much content is queued.
    pub(super) fn is_full(&self) -> bool {
        self.content.len() > HELD_MAX
    }

    pub(super) fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// Returns what its next turn counts as, in bytes.
    pub(crate) fn work(&self) -> usize {
        let length = self.content.len();
        length.clamp(TURN_BYTES_MIN, COMPRESSION_TURN_BYTES)
    }

    /// Returns the number of the turn for which it waits.
    pub(crate) fn turn(&self) -> Option<u64> {
        self.turn
    }

    pub(crate) fn wait_for(&mut self, turn: u64) {
        self.turn = Some(turn);
    }

    pub(crate) fn has_content(&self) -> bool {
        !self.content.is_empty()
    }

    /// Whether the head has been written.
    pub(crate) fn has_begun(&self) -> bool {
        !matches!(self.stage, CompressionStage::Head { .. })
    }

    /// Whether the end has been written.
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self.stage, CompressionStage::Complete)
    }

    /// Removes the head, if that still waits for the first turn.
    pub(crate) fn take_head(&mut self) -> Option<Vec<u8>> {
        match &mut self.stage {
            CompressionStage::Head { head, .. } => Some(std::mem::take(head)),
            CompressionStage::Body(_) | CompressionStage::Complete => None,
        }
    }

    /// Writes the next part of a response to `out`, and its end if `source` is complete and no
    /// content is left. Returns `None` if an encoder has no memory.
    pub(super) fn write_turn(
        &mut self,
        id: ExchangeId,
        encoders: &mut Encoders,
        source: &mut Body,
        stats: &CompressionStats,
        out: &mut Vec<u8>,
    ) -> Option<()> {
        self.turn = None;
        let length = self.content.len().min(COMPRESSION_TURN_BYTES);
        let is_last = source.is_done() && length == self.content.len();
        if let CompressionStage::Head { head, codings } = &self.stage {
            let encoder = encoders.choose(codings, is_last);
            out.extend_from_slice(head);
            match encoder.coding() {
                Some(ContentCoding::Gzip) => stats.gzip.inc(),
                Some(ContentCoding::Zstd) => stats.zstd.inc(),
                None => stats.skipped.inc(),
            }
            if let Some(coding) = encoder.coding() {
                CompressedBody::name_coding(out, coding);
            }
            self.stage = CompressionStage::Body(encoder);
        }
        if let CompressionStage::Body(encoder) = &mut self.stage
            && (length > 0 || is_last)
        {
            let content = &self.content[..length];
            let data = encoders.encode(id, encoder, content, is_last)?;
            if !data.is_empty() {
                write_chunk(out, data);
            }
            self.bytes_sent += data.len() as u64;
            stats.bytes_in.add(length as u64);
            stats.bytes_out.add(data.len() as u64);
        }
        // This frees the memory of a stream that pauses.
        self.content = self.content[length..].to_vec();
        if is_last {
            self.stage = CompressionStage::Complete;
            write_end(out, &source.take_trailers().unwrap_or_default());
        }
        Some(())
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.content.capacity()
    }
}

/// Appends the last chunk with the trailers, except for checksums of the plain body.
fn write_end(out: &mut Vec<u8>, trailers: &[u8]) {
    out.extend_from_slice(b"0\r\n");
    for line in trailers.split_inclusive(|byte| *byte == b'\n') {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
        let mut digests = DIGESTS.iter();
        if !digests.any(|digest| name.eq_ignore_ascii_case(digest.as_bytes())) {
            out.extend_from_slice(line);
        }
    }
    out.extend_from_slice(b"\r\n");
}
