//! The receiving half of a connection: frames in, HTTP/1.1 bytes of its streams out.
//!
//! An error that concerns only one stream resets that stream. Any other error ends the connection
//! with GOAWAY, after which every call returns the same error. DATA is forwarded as it arrives;
//! every other frame is processed when it is complete.

use super::Room;
use super::abuse_budget::{AbuseBudget, Cost};
use super::event::{Step, Stepped, StreamEvent};
use super::flow_control::{INITIAL, ReceiveWindow, SendWindow, WindowGrowth};
use super::frame::{
    ACK, END_HEADERS, END_STREAM, ErrorCode, FrameHeader, FrameKind, HEADER_BYTES, number,
    write_frame, write_go_away, write_reset,
};
use super::frame_reader::{FrameReader, check_shape};
use super::headers::{self, Begun, HeaderBlock, PartialBlock};
use super::hpack_decode::Decoder;
use super::settings::{Http2Settings, NUMBER_MAX, PeerSettings};
use super::stream::{Closed, ClosedStreams, Outgoing, StreamId, Streams};
use super::to_http1::{HeadWriter, Incoming, Malformed, Section, TranslatedHead};
use crate::h1::chunk::write_size;

/// The first bytes from a client (RFC 9113 section 3.4).
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// DATA frames with less content are charged to the `AbuseBudget` if they come from a client and do
/// not end their stream. An empty message of gRPC has this length.
const TINY_BYTES: usize = 5;

/// Length of a client's header block beyond which it is charged to the `AbuseBudget`.
const REQUEST_BLOCK_FREE: usize = 1 << 20;

/// The same for a server. Its error may quote a gRPC message of 4 MiB, percent-encoded.
const RESPONSE_BLOCK_FREE: usize = 16 << 20;

/// Payload of the PING whose acknowledgement shows that the peer has seen our first GOAWAY.
pub(super) const LEAVING: &[u8; 8] = b"leaving.";

/// The value of `peer_last` before the peer has sent GOAWAY.
pub(super) const NOT_LEAVING: u32 = u32::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    /// We accepted the connection from a client.
    Server,
    /// We opened the connection to a server. Our requests have this scheme.
    Client(&'static str),
}

/// The part of the protocol that the next bytes belong to.
#[derive(Clone, Copy, Debug)]
enum FrameInput {
    /// The preface, with the number of its bytes received so far.
    Preface(usize),
    Frame,
    Data {
        stream: u32,
        left: usize,
        padding: usize,
        is_end: bool,
    },
    /// Padding, or data that is not wanted.
    Skipped(usize),
}

/// The state of a graceful shutdown. The first GOAWAY only asks the peer to open no more streams.
/// Streams that it opened before it received this GOAWAY are still served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Leaving {
    No,
    Announced,
    /// The peer has seen the GOAWAY. Streams above this number are ignored.
    Final(u32),
}

/// One end of an HTTP/2 connection.
#[derive(Debug)]
pub struct Connection {
    pub(super) side: Side,
    pub(super) settings: Http2Settings,
    reading: FrameInput,
    frames: FrameReader,
    block: Option<Box<PartialBlock>>,
    decoder: Decoder,
    pub(super) streams: Streams,
    pub(super) closed: ClosedStreams,
    /// The highest stream that was opened.
    pub(super) last: u32,
    pub(super) budget: AbuseBudget,
    pub(super) send_window: SendWindow,
    pub(super) receive_window: ReceiveWindow,
    pub(super) growth: WindowGrowth,
    /// The time at which our first frames were sent.
    pub(super) greeted_micros: u64,
    /// The time until the peer has acknowledged them, which is a round trip or a little more;
    /// `u64::MAX` before.
    pub(super) round_trip_micros: u64,
    pub(super) peer: PeerSettings,
    /// True once the peer has sent its first SETTINGS.
    is_greeted: bool,
    /// True once a header block was sent.
    pub(super) has_encoded: bool,
    /// The last of our streams that the peer processes, as named by its GOAWAY; [`NOT_LEAVING`]
    /// before.
    pub(super) peer_last: u32,
    pub(super) leaving: Leaving,
    pub(super) failed: Option<ErrorCode>,
}

impl Connection {
    /// Accepts a connection from a client, and writes our first frames to `out`.
    #[must_use]
    pub fn server(settings: Http2Settings, out: &mut Vec<u8>) -> Self {
        Self::new(Side::Server, settings, out)
    }

    /// Opens a connection to a server for requests with this scheme, and writes our first frames to
    /// `out`.
    #[must_use]
    pub fn client(settings: Http2Settings, scheme: &'static str, out: &mut Vec<u8>) -> Self {
        out.extend_from_slice(PREFACE);
        Self::new(Side::Client(scheme), settings, out)
    }

    fn new(side: Side, settings: Http2Settings, out: &mut Vec<u8>) -> Self {
        settings.write(side != Side::Server, out);
        Self {
            side,
            settings,
            reading: match side {
                Side::Server => FrameInput::Preface(0),
                Side::Client(_) => FrameInput::Frame,
            },
            frames: FrameReader::default(),
            block: None,
            decoder: Decoder::new(),
            streams: Streams::default(),
            closed: ClosedStreams::new(),
            last: 0,
            budget: AbuseBudget::new(),
            send_window: SendWindow::new(INITIAL),
            receive_window: ReceiveWindow::new(settings.connection_window()),
            growth: WindowGrowth::default(),
            greeted_micros: 0,
            round_trip_micros: u64::MAX,
            peer: PeerSettings::new(settings.concurrent_streams),
            is_greeted: false,
            has_encoded: false,
            peer_last: NOT_LEAVING,
            leaving: Leaving::No,
            failed: None,
        }
    }

    /// Reads from `input` up to the next event; returns `None` if it needs more input. Appends
    /// frames that must be sent to `out`.
    ///
    /// # Errors
    /// If the connection has ended. Send `out` and close it.
    pub fn receive<'e, 'i: 'e>(
        &mut self,
        input: &mut &'i [u8],
        now_micros: u64,
        room: &'e mut Room,
        out: &mut Vec<u8>,
    ) -> Result<Option<StreamEvent<'e>>, ErrorCode> {
        if let Some(code) = self.failed {
            return Err(code);
        }
        loop {
            if self.budget.is_exhausted() && !matches!(self.leaving, Leaving::Final(_)) {
                self.end_after_last(out);
            }
            let (stream, bytes, is_end) = match self.step(input, now_micros, room, out) {
                Ok(Step::Continue) => continue,
                Ok(Step::NeedsInput) => return Ok(None),
                Ok(Step::Event(event)) => return Ok(Some(event)),
                Ok(Step::Data {
                    stream,
                    bytes,
                    is_end,
                }) => (stream, bytes, is_end),
                Ok(Step::Text {
                    stream,
                    start,
                    is_end,
                }) => (stream, &room.text[start..], is_end),
                Err(code) => {
                    if code == ErrorCode::EnhanceYourCalm && !self.budget.is_exhausted() {
                        self.budget.counts.exceeded += 1;
                    }
                    self.failed = Some(code);
                    write_go_away(out, self.last, code);
                    return Err(code);
                }
            };
            return Ok(Some(StreamEvent::Message {
                stream: StreamId(stream),
                bytes,
                is_end,
            }));
        }
    }

    /// Reports whether a frame, a head or the peer's first settings are incomplete, so that the
    /// connection needs a deadline.
    #[must_use]
    pub fn needs_deadline(&self) -> bool {
        self.block.is_some() || !self.frames.is_empty() || !self.is_greeted
    }

    /// Reports whether the peer has sent its settings.
    #[must_use]
    pub fn is_greeted(&self) -> bool {
        self.is_greeted
    }

    #[must_use]
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    fn step<'i>(
        &mut self,
        input: &mut &'i [u8],
        now_micros: u64,
        room: &mut Room,
        out: &mut Vec<u8>,
    ) -> Stepped<'i> {
        match self.reading {
            FrameInput::Preface(matched) => {
                let expected = &PREFACE[matched..];
                let count = expected.len().min(input.len());
                if input[..count] != expected[..count] {
                    return Err(ErrorCode::Protocol);
                }
                *input = &input[count..];
                if count < expected.len() {
                    self.reading = FrameInput::Preface(matched + count);
                    return Ok(Step::NeedsInput);
                }
                self.reading = FrameInput::Frame;
                Ok(Step::Continue)
            }
            FrameInput::Skipped(left) => {
                let count = left.min(input.len());
                *input = &input[count..];
                if count < left {
                    self.reading = FrameInput::Skipped(left - count);
                    return Ok(Step::NeedsInput);
                }
                self.reading = FrameInput::Frame;
                Ok(Step::Continue)
            }
            FrameInput::Data {
                stream,
                left,
                padding,
                is_end,
            } => {
                let count = left.min(input.len());
                if count == 0 && left > 0 {
                    return Ok(Step::NeedsInput);
                }
                let (bytes, rest) = input.split_at(count);
                *input = rest;
                self.reading = match left - count {
                    0 => FrameInput::Skipped(padding),
                    left => FrameInput::Data {
                        stream,
                        left,
                        padding,
                        is_end,
                    },
                };
                Ok(self.content(stream, bytes, is_end && count == left, room))
            }
            FrameInput::Frame => {
                let Some(frame) = self.frames.next(input)? else {
                    return Ok(Step::NeedsInput);
                };
                let header = FrameHeader::read(&frame).ok_or(ErrorCode::FrameSize)?;
                self.frame(header, &frame[HEADER_BYTES..], now_micros, room, out)
            }
        }
    }

    /// Processes a frame: all of it, or the beginning of a DATA frame.
    fn frame(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now_micros: u64,
        room: &mut Room,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        let continues = match &self.block {
            Some(block) => header.kind == FrameKind::Continuation && header.stream == block.stream,
            None => header.kind != FrameKind::Continuation,
        };
        let is_greeting = header.kind == FrameKind::Settings && !header.has(ACK);
        if !continues || !(self.is_greeted || is_greeting) {
            return Err(ErrorCode::Protocol);
        }
        check_shape(header)?;
        match header.kind {
            FrameKind::Data => self.data(header, payload, now_micros, out),
            FrameKind::Headers => match headers::begin(header, payload)? {
                Begun::Complete(block) => self.headers(&block, now_micros, room, out),
                Begun::Partial(block) => {
                    self.block = Some(block);
                    Ok(Step::Continue)
                }
            },
            FrameKind::Continuation => self.continuation(header, payload, now_micros, room, out),
            FrameKind::Settings => self.settings(header, payload, now_micros, out),
            FrameKind::Ping => self.ping(header, payload, now_micros, out),
            FrameKind::WindowUpdate => {
                self.budget.charge_reaction(now_micros)?;
                self.window_update(header.stream, number(payload) & NUMBER_MAX, now_micros, out)
            }
            FrameKind::ResetStream => self.reset(header.stream, number(payload), now_micros),
            FrameKind::GoAway => {
                self.budget.charge(Cost::Frame, now_micros)?;
                self.peer_last = number(payload) & NUMBER_MAX;
                let last = StreamId(self.peer_last);
                Ok(Step::Event(StreamEvent::GoAway { last }))
            }
            // We never allow a push.
            FrameKind::PushPromise => Err(ErrorCode::Protocol),
            FrameKind::Priority if number(payload) & NUMBER_MAX == header.stream => {
                Err(ErrorCode::Protocol)
            }
            FrameKind::Priority | FrameKind::Unknown => self.ignore(now_micros),
        }
    }

    fn continuation(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now_micros: u64,
        room: &mut Room,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        let mut block = self.block.take().ok_or(ErrorCode::Protocol)?;
        let bytes_max = 2 * self.settings.head_bytes;
        let added = block.add(payload, bytes_max, &self.decoder, &mut room.strings);
        added.map_err(|_| ErrorCode::Compression)?;
        let bytes_free = match self.side {
            Side::Server => REQUEST_BLOCK_FREE,
            Side::Client(_) => RESPONSE_BLOCK_FREE,
        };
        for _ in 0..block.take_points(payload, bytes_free) {
            self.budget.charge(Cost::Frame, now_micros)?;
        }
        if !header.has(END_HEADERS) {
            self.block = Some(block);
            return Ok(Step::Continue);
        }
        let (block, decoder) = block.complete().map_err(|_| ErrorCode::Compression)?;
        let step = self.headers(&block, now_micros, room, out);
        if let Some(decoder) = decoder {
            self.decoder = decoder;
        }
        step
    }

    fn settings(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now_micros: u64,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        self.budget.charge_settings(now_micros)?;
        if header.has(ACK) {
            let elapsed = now_micros.saturating_sub(self.greeted_micros);
            self.round_trip_micros = self.round_trip_micros.min(elapsed);
            return Ok(Step::Continue);
        }
        if !std::mem::replace(&mut self.is_greeted, true) {
            // Without a limit in its first SETTINGS, a peer accepts any number of streams.
            self.peer.streams = NUMBER_MAX;
        }
        let before = self.peer.window;
        self.peer.apply(payload, self.side == Side::Server)?;
        self.change_windows(i64::from(self.peer.window) - i64::from(before))?;
        write_frame(out, FrameKind::Settings, ACK, 0, b"");
        Ok(Step::Event(StreamEvent::WindowOpened { stream: None }))
    }

    fn ignore(&mut self, now_micros: u64) -> Stepped<'static> {
        self.budget.charge_reaction(now_micros)?;
        Ok(Step::Continue)
    }

    fn ping(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now_micros: u64,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        self.budget.charge_reaction(now_micros)?;
        if !header.has(ACK) {
            write_frame(out, FrameKind::Ping, ACK, 0, payload);
        } else if payload == LEAVING && self.leaving == Leaving::Announced {
            self.end_after_last(out);
        }
        Ok(Step::Continue)
    }

    fn change_windows(&mut self, change: i64) -> Result<(), ErrorCode> {
        for stream in self.streams.iter_mut() {
            let changed = stream.send_window.change(change);
            changed.map_err(|_| ErrorCode::FlowControl)?;
        }
        Ok(())
    }

    fn window_update(
        &mut self,
        id: u32,
        increment: u32,
        now_micros: u64,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        let increment = i64::from(increment);
        if id == 0 {
            if increment == 0 {
                return Err(ErrorCode::Protocol);
            }
            return match self.send_window.change(increment) {
                Ok(()) => Ok(Step::Event(StreamEvent::WindowOpened { stream: None })),
                Err(_) => Err(ErrorCode::FlowControl),
            };
        }
        let Some(stream) = self.streams.find(id) else {
            return self.check_opened(id).map(|()| Step::Continue);
        };
        if increment == 0 {
            return self.stream_error(id, ErrorCode::Protocol, now_micros, out);
        }
        match stream.send_window.change(increment) {
            Ok(()) => Ok(Step::Event(StreamEvent::WindowOpened {
                stream: Some(StreamId(id)),
            })),
            Err(_) => self.stream_error(id, ErrorCode::FlowControl, now_micros, out),
        }
    }

    /// Handles a reset by the peer (RFC 9113 section 6.4).
    fn reset(&mut self, id: u32, code: u32, now_micros: u64) -> Stepped<'static> {
        let Some(stream) = self.streams.find(id).filter(|stream| !stream.is_reset) else {
            return self.late_frame(id, now_micros);
        };
        let has_response = matches!(stream.outgoing, Outgoing::Ended);
        let opened_micros = stream.opened_micros;
        stream.is_reset = true;
        stream.is_reset_by_peer = true;
        stream.incoming = Incoming::Ended;
        if !has_response && self.side == Side::Server {
            self.budget.charge_reset(opened_micros, now_micros)?;
        }
        Ok(Step::Event(StreamEvent::Reset {
            stream: StreamId(id),
            code: ErrorCode::from_number(code),
        }))
    }

    /// Begins a DATA frame (RFC 9113 section 6.1). `payload` contains at most the byte with the
    /// length of the padding.
    fn data(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now_micros: u64,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        let id = header.stream;
        let is_end = header.has(END_STREAM);
        let padding = payload.first().map_or(0, |length| usize::from(*length));
        let overhead = payload.len() + padding;
        let content = header
            .length
            .checked_sub(overhead)
            .ok_or(ErrorCode::Protocol)?;
        if !self.receive_window.receive(header.length as u32) {
            return Err(ErrorCode::FlowControl);
        }
        // If streams that stall now hold the rest, what others have forwarded must be announced.
        self.pass_on_bytes(0, out);
        // A server may stream single characters, so only its empty frames are charged.
        let is_tiny = content == 0 || content < TINY_BYTES && self.side == Side::Server;
        if is_tiny && !is_end {
            self.budget.charge_tiny(now_micros)?;
        } else {
            self.budget.data_received();
        }
        self.reading = FrameInput::Skipped(header.length - payload.len());
        let error = match self.streams.find(id) {
            None => {
                self.pass_on_bytes(header.length as u32, out);
                self.check_opened(id)?;
                return match self.closed.find(id) {
                    Closed::ByPeer => Err(ErrorCode::StreamClosed),
                    Closed::ByReset => {
                        self.stream_error(id, ErrorCode::StreamClosed, now_micros, out)
                    }
                    Closed::ByUs | Closed::Unknown => Ok(Step::Continue),
                };
            }
            Some(stream) => {
                let is_allowed = stream.receive_window.receive(header.length as u32);
                let has_length = stream.incoming.admits(content as u64, is_end);
                if stream.is_reset_by_peer {
                    Some(ErrorCode::StreamClosed)
                } else if stream.is_reset {
                    None
                } else if stream.incoming == Incoming::Ended {
                    Some(ErrorCode::StreamClosed)
                } else if !is_allowed {
                    Some(ErrorCode::FlowControl)
                } else if !has_length {
                    Some(ErrorCode::Protocol)
                } else {
                    stream.unread += content as u32;
                    self.reading = FrameInput::Data {
                        stream: id,
                        left: content,
                        padding,
                        is_end,
                    };
                    self.pass_on_padding(id, overhead as u32, out);
                    return Ok(Step::Continue);
                }
            }
        };
        self.pass_on_bytes(header.length as u32, out);
        match error {
            Some(code) => self.stream_error(id, code, now_micros, out),
            None => Ok(Step::Continue),
        }
    }

    /// Handles a piece of a DATA frame; `is_end` is true for the last piece on its stream.
    #[inline]
    fn content<'i>(&mut self, id: u32, bytes: &'i [u8], is_end: bool, room: &mut Room) -> Step<'i> {
        // The stream may have been closed since the frame began. `close` has then already counted
        // these bytes as forwarded.
        let Some(stream) = self.streams.find(id) else {
            return Step::Continue;
        };
        let incoming = stream.incoming;
        if let Incoming::Length(left) = &mut stream.incoming {
            *left -= bytes.len() as u64;
        }
        if is_end {
            stream.incoming = Incoming::Ended;
        }
        match incoming {
            Incoming::Empty if is_end => Step::Data {
                stream: id,
                bytes: b"\r\n",
                is_end,
            },
            Incoming::Length(_) if !bytes.is_empty() || is_end => Step::Data {
                stream: id,
                bytes,
                is_end,
            },
            Incoming::Ignored if is_end => Step::Data {
                stream: id,
                bytes: b"",
                is_end,
            },
            Incoming::Chunked if !bytes.is_empty() || is_end => {
                room.text.clear();
                if !bytes.is_empty() {
                    write_size(&mut room.text, bytes.len());
                    room.text.extend_from_slice(bytes);
                    room.text.extend_from_slice(b"\r\n");
                }
                if is_end {
                    room.text.extend_from_slice(b"0\r\n\r\n");
                }
                Step::Text {
                    stream: id,
                    start: 0,
                    is_end,
                }
            }
            _ => Step::Continue,
        }
    }

    /// Handles a complete header block (RFC 9113 section 4.3). It is always decoded, because later
    /// blocks depend on it.
    fn headers(
        &mut self,
        block: &HeaderBlock<'_>,
        now_micros: u64,
        room: &mut Room,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        let id = block.stream;
        let is_end = block.is_end;
        let Some(stream) = self.streams.find(id) else {
            return self.new_stream(block, now_micros, room, out);
        };
        let incoming = stream.incoming;
        let is_ignored = stream.is_reset && !stream.is_reset_by_peer;
        let section = match incoming {
            Incoming::Head => Section::Response {
                to_head: stream.is_head,
            },
            _ => Section::Trailers {
                is_chunked: incoming == Incoming::Chunked,
            },
        };
        let head = self.decode(section, block, room)?;
        if is_ignored {
            self.budget.charge(Cost::Frame, now_micros)?;
            return Ok(Step::Continue);
        }
        let error = match (incoming, head) {
            (Incoming::Ended, _) => ErrorCode::StreamClosed,
            (Incoming::Length(1..), _) | (_, Err(_)) => ErrorCode::Protocol,
            (_, Ok(head)) => {
                let length = room.text.len() - head.start;
                let stream = self.streams.find(id);
                if !stream.is_none_or(|stream| stream.take_head(head.body, length, now_micros)) {
                    return self.stream_error(id, ErrorCode::EnhanceYourCalm, now_micros, out);
                }
                if incoming == Incoming::Empty {
                    room.text.extend_from_slice(b"\r\n");
                }
                return Ok(Step::Text {
                    stream: id,
                    start: head.start,
                    is_end,
                });
            }
        };
        self.stream_error(id, error, now_micros, out)
    }

    /// Handles the header block of a request.
    fn new_stream(
        &mut self,
        block: &HeaderBlock<'_>,
        now_micros: u64,
        room: &mut Room,
        out: &mut Vec<u8>,
    ) -> Stepped<'static> {
        let id = block.stream;
        let section = if id <= self.last {
            Section::Trailers { is_chunked: false }
        } else {
            Section::Request
        };
        let head = self.decode(section, block, room)?;
        if id.is_multiple_of(2) {
            return Err(ErrorCode::Protocol);
        }
        if self.side != Side::Server {
            return self.late_frame(id, now_micros);
        }
        if id <= self.last {
            self.budget.charge(Cost::Frame, now_micros)?;
            return match self.closed.find(id) {
                Closed::ByUs => Ok(Step::Continue),
                Closed::ByPeer => Err(ErrorCode::StreamClosed),
                Closed::ByReset => self.stream_error(id, ErrorCode::StreamClosed, now_micros, out),
                // On a busy connection, the trailers of a request that was rejected early may
                // arrive when its stream is forgotten.
                Closed::Unknown if head.is_ok() => Ok(Step::Continue),
                Closed::Unknown => Err(ErrorCode::Protocol),
            };
        }
        if matches!(self.leaving, Leaving::Final(last) if id > last) {
            self.budget.charge(Cost::RefusedStream, now_micros)?;
            return Ok(Step::Continue);
        }
        self.last = id;
        if !self
            .streams
            .has_room(self.settings.concurrent_streams as usize)
        {
            self.budget.charge(Cost::RefusedStream, now_micros)?;
            self.closed.remember(id, Closed::ByUs);
            write_reset(out, id, ErrorCode::RefusedStream);
            return Ok(Step::Continue);
        }
        let Ok(head) = head else {
            return self.stream_error(id, ErrorCode::Protocol, now_micros, out);
        };
        self.open_stream(id, &head, now_micros);
        Ok(Step::Text {
            stream: id,
            start: head.start,
            is_end: block.is_end,
        })
    }

    #[inline]
    fn decode(
        &mut self,
        section: Section,
        block: &HeaderBlock<'_>,
        room: &mut Room,
    ) -> Result<Result<TranslatedHead, Malformed>, ErrorCode> {
        let (mut writer, strings) = HeadWriter::new(section, self.settings.head_bytes, room);
        let decoded = self.decoder.decode(&block.bytes, strings, |name, value| {
            writer.field(name, value)
        });
        if block.is_cut {
            writer.cut_off();
        } else if decoded.is_err() {
            return Err(ErrorCode::Compression);
        }
        Ok(writer.finish(block.is_end))
    }

    /// Returns the bytes of memory for an unfinished frame and header block.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.frames.held_bytes() + self.block.as_ref().map_or(0, |block| block.held_bytes())
    }

    /// Frees that memory. The connection must not receive anything afterwards.
    pub fn discard_input(&mut self) {
        self.frames = FrameReader::default();
        self.block = None;
    }
}
