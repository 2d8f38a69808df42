//! What happens to the body of a response.

use weir_balance::rules::head::add_field;
use weir_base::limits::COMPRESSION_TURN_BYTES;
use weir_config::ContentCoding;
use weir_http::{Body, Refusal};

use super::Exchange;
use super::encoders::Encoder;
use crate::transport::HELD_MAX;

pub(crate) enum ChangedBody {
    Compressed(CompressedBody),
    /// A page of this length is sent together with the head.
    Replaced(usize),
}

/// Returns the length of the body that was queued for the client, without its framing.
pub(crate) fn bytes_sent(exchange: &Exchange) -> u64 {
    match exchange.changed_body.as_deref() {
        None => exchange.response.bytes(),
        Some(ChangedBody::Compressed(body)) => body.bytes_sent(),
        Some(ChangedBody::Replaced(length)) => *length as u64,
    }
}

/// The body of a response that is being compressed.
pub(crate) struct CompressedBody {
    pub(crate) stage: CompressionStage,
    /// Content that waits for a turn.
    pub(crate) content: Vec<u8>,
    /// The number of the turn for which it waits.
    pub(crate) turn: Option<u64>,
    pub(crate) bytes_sent: u64,
}

/// The least that a turn counts as, in bytes: it takes time however little it compresses.
const TURN_BYTES_MIN: usize = 2048;

pub(crate) enum CompressionStage {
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
    pub(crate) fn receive(
        &mut self,
        head: Vec<u8>,
        source: &mut Body,
        input: &[u8],
    ) -> Result<usize, Refusal> {
        if let CompressionStage::Head { head: kept, .. } = &mut self.stage
            && kept.is_empty()
        {
            *kept = head;
        }
        source.transcode(input, &mut self.content)
    }

    /// Whether so much content waits that reading from the backend must pause.
    pub(crate) fn is_full(&self) -> bool {
        self.content.len() > HELD_MAX
    }

    pub(crate) fn bytes_sent(&self) -> u64 {
        self.bytes_sent
    }

    /// Returns what its next turn counts as, in bytes.
    pub(crate) fn work(&self) -> usize {
        let length = self.content.len();
        length.clamp(TURN_BYTES_MIN, COMPRESSION_TURN_BYTES)
    }
}
