//! What the streams of one connection share: limits and the abuse budget.

use super::frame::{GOAWAY, Http3Code, SETTINGS, write_frame, write_varint};
use crate::h2::AbuseCounts;
use crate::h2::abuse_budget::{AbuseBudget, Cost};

/// The setting for the maximum size of a field section.
const MAX_FIELD_SECTION_SIZE: u64 = 6;

/// A frame type that has no meaning (RFC 9114 section 7.2.8).
const RESERVED: u64 = 0x21;

/// The server's side of an HTTP/3 connection. Methods that charge for something return an error if
/// the connection has used up its last points.
#[derive(Debug)]
pub struct Http3Session {
    pub(super) budget: AbuseBudget,
    /// Maximum length of a head, encoded or in its HTTP/1.1 form.
    pub(super) head_bytes: usize,
    /// One bit for each kind of unidirectional stream that the client has opened.
    pub(super) opened_kinds: u8,
}

impl Http3Session {
    /// The id for a first GOAWAY, which rejects no request (RFC 9114 section 5.2).
    pub const LAST_STREAM: u64 = (1 << 62) - 4;

    /// Begins a connection, and appends the first bytes of our control stream.
    pub fn new(head_bytes: usize, control: &mut Vec<u8>) -> Http3Session {
        control.push(0);
        write_frame(control, SETTINGS, |out| {
            write_varint(out, MAX_FIELD_SECTION_SIZE);
            write_varint(out, head_bytes as u64);
        });
        Http3Session {
            budget: AbuseBudget::new(),
            head_bytes,
            opened_kinds: 0,
        }
    }

    /// Appends a GOAWAY: requests on this stream and later ones are not processed.
    pub fn write_go_away(stream: u64, control: &mut Vec<u8>) {
        write_frame(control, GOAWAY, |out| write_varint(out, stream));
    }

    /// Appends a frame that the client ignores.
    pub fn write_padding(control: &mut Vec<u8>) {
        write_frame(control, RESERVED, |_| {});
    }

    /// Records that the client has opened a request stream.
    pub fn opened(&mut self) {
        self.budget.allow_reactions(0);
    }

    /// Records a request that was served in full.
    pub fn responded(&mut self) {
        self.budget.responded();
    }

    /// Charges for a request that the client has cancelled, if it had only just sent it.
    pub fn cancelled(&mut self, opened_micros: u64, now_micros: u64) -> Result<(), Http3Code> {
        let charged = self.budget.charge_reset(opened_micros, now_micros);
        charged.map_err(|_| Http3Code::ExcessiveLoad)
    }

    /// Charges for a request that came after the last GOAWAY.
    pub fn rejected(&mut self, now_micros: u64) -> Result<(), Http3Code> {
        let charged = self.budget.charge(Cost::RefusedStream, now_micros);
        charged.map_err(|_| Http3Code::ExcessiveLoad)
    }

    /// Charges for a client error that ends a stream.
    pub fn stream_error(&mut self, now_micros: u64) -> Result<(), Http3Code> {
        let charged = self.budget.charge(Cost::StreamError, now_micros);
        charged.map_err(|_| Http3Code::ExcessiveLoad)
    }

    /// Charges for a frame, an instruction or a stream that we ignore, unless it is free.
    pub fn ignored(&mut self, now_micros: u64) -> Result<(), Http3Code> {
        let charged = self.budget.charge_reaction(now_micros);
        charged.map_err(|_| Http3Code::ExcessiveLoad)
    }

    /// Returns the events that were charged since the last call. If `exceeded` is set, the
    /// connection must take no more requests.
    pub fn take_abuse(&mut self) -> AbuseCounts {
        std::mem::take(&mut self.budget.counts)
    }
}
