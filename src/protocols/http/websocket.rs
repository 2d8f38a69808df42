//! Finds the frames of a WebSocket (RFC 6455 section 5), so that a proxy can put a close frame
//! between two of them. Only frame headers are read, and nothing is buffered or changed.

/// The reason that a close frame gives (RFC 6455 section 7.4, and the registry of IANA).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum CloseCode {
    GoingAway = 1001,
    /// The client should connect again.
    ServiceRestart = 1012,
}

/// Returns a close frame as a server sends it.
#[must_use]
pub fn close_of_server(code: CloseCode) -> [u8; 4] {
    let [high, low] = (code as u16).to_be_bytes();
    [FIN | CLOSE, 2, high, low]
}

/// Returns a close frame as a client sends it.
#[must_use]
pub fn close_of_client(code: CloseCode, mask: [u8; 4]) -> [u8; 8] {
    let [high, low] = (code as u16).to_be_bytes();
    let [a, b, c, d] = mask;
    [FIN | CLOSE, MASKED | 2, a, b, c, d, high ^ a, low ^ b]
}

/// The position in the frames that one end of a WebSocket sends.
#[derive(Clone, Copy, Debug)]
pub struct Frames {
    /// Bytes left of the mask and the payload, or the part of the length that has been read.
    left: u64,
    next: FramePart,
    is_masked: bool,
    /// True from the first fragment of a message until its last one begins.
    is_in_message: bool,
    has_close: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FramePart {
    Opcode,
    Length,
    /// This many bytes of an extended length.
    LongLength(u8),
    Payload,
    /// The bytes are not frames. Some applications upgrade to `websocket` only to get a tunnel.
    Unknown,
}

impl Frames {
    #[must_use]
    pub fn for_client() -> Frames {
        Frames {
            is_masked: true,
            ..Frames::for_server()
        }
    }

    #[must_use]
    pub fn for_server() -> Frames {
        Frames {
            left: 0,
            next: FramePart::Opcode,
            is_masked: false,
            is_in_message: false,
            has_close: false,
        }
    }

    /// Returns the position in a form that other versions of weir read too.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 10] {
        let part = match self.next {
            FramePart::Opcode => 0,
            FramePart::LongLength(count) => count,
            FramePart::Length => 9,
            FramePart::Payload => 10,
            FramePart::Unknown => 11,
        };
        let flags = u8::from(self.is_in_message) | u8::from(self.has_close) << 1;
        let mut bytes = [part, flags, 0, 0, 0, 0, 0, 0, 0, 0];
        bytes[2..].copy_from_slice(&self.left.to_be_bytes());
        bytes
    }

    /// Continues at a position of [`Frames::to_bytes`]. Returns `None` if that is invalid.
    #[must_use]
    pub fn continue_at(self, position: &[u8]) -> Option<Frames> {
        let (&[part, flags], left) = position.split_first_chunk()?;
        Some(Frames {
            left: u64::from_be_bytes(left.try_into().ok()?),
            next: match part {
                0 => FramePart::Opcode,
                1..=8 => FramePart::LongLength(part),
                9 => FramePart::Length,
                10 => FramePart::Payload,
                11 => FramePart::Unknown,
                _ => return None,
            },
            is_masked: self.is_masked,
            is_in_message: flags & 1 != 0,
            has_close: flags & 2 != 0,
        })
    }

    /// Advances over all of `bytes`.
    pub fn pass(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            bytes = &bytes[self.pass_frame(bytes)..];
        }
    }

    /// Advances over `bytes` until a message is complete. Returns how many bytes that took.
    pub fn pass_rest_of_message(&mut self, bytes: &[u8]) -> usize {
        let mut at = 0;
        while at < bytes.len() && !self.is_between_messages() {
            at += self.pass_frame(&bytes[at..]);
        }
        at
    }

    /// Advances over `bytes` until a close frame begins. Returns how many bytes that took.
    pub fn pass_until_close(&mut self, bytes: &[u8]) -> usize {
        let mut at = 0;
        while at < bytes.len() && !(self.is_between_frames() && bytes[at] & OPCODE == CLOSE) {
            at += self.pass_frame(&bytes[at..]);
        }
        at
    }

    /// Returns how many bytes may follow before the next header; `u64::MAX` if none will.
    #[must_use]
    pub fn payload_left(&self) -> u64 {
        match self.next {
            FramePart::Payload => self.left,
            FramePart::Unknown => u64::MAX,
            FramePart::Opcode | FramePart::Length | FramePart::LongLength(_) => 0,
        }
    }

    /// Advances over `count` bytes without seeing them, at most [`Frames::payload_left`].
    pub fn skip_payload(&mut self, count: u64) {
        if self.next == FramePart::Payload {
            self.left = self.left.saturating_sub(count);
            if self.left == 0 {
                self.next = FramePart::Opcode;
            }
        }
    }

    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.next == FramePart::Opcode
    }

    #[must_use]
    pub fn is_between_messages(&self) -> bool {
        self.is_between_frames() && !self.is_in_message
    }

    /// Reports whether all bytes so far could be frames.
    #[must_use]
    pub fn are_valid(&self) -> bool {
        self.next != FramePart::Unknown
    }

    /// Reports whether a close frame has begun.
    #[must_use]
    pub fn has_close(&self) -> bool {
        self.has_close
    }

    /// Advances to the end of a frame or of `bytes`. Returns how many bytes that took.
    fn pass_frame(&mut self, bytes: &[u8]) -> usize {
        for (at, &byte) in bytes.iter().enumerate() {
            self.next = match self.next {
                FramePart::Opcode => self.read_opcode(byte),
                FramePart::Length => self.read_length(byte),
                FramePart::LongLength(count) => {
                    self.left = self.left << 8 | u64::from(byte);
                    match count {
                        1 => self.end_length(),
                        _ => FramePart::LongLength(count - 1),
                    }
                }
                FramePart::Payload => {
                    let count = self.left.min((bytes.len() - at) as u64);
                    self.skip_payload(count);
                    return at + count as usize;
                }
                FramePart::Unknown => break,
            };
            if self.is_between_frames() {
                return at + 1;
            }
        }
        bytes.len()
    }

    fn read_opcode(&mut self, byte: u8) -> FramePart {
        match byte & OPCODE {
            CONTINUATION | TEXT | BINARY => self.is_in_message = byte & FIN == 0,
            CLOSE => self.has_close = true,
            PING | PONG => {}
            _ => return FramePart::Unknown,
        }
        FramePart::Length
    }

    fn read_length(&mut self, byte: u8) -> FramePart {
        if (byte & MASKED != 0) != self.is_masked {
            return FramePart::Unknown;
        }
        match byte & !MASKED {
            126 => FramePart::LongLength(2),
            127 => FramePart::LongLength(8),
            length => {
                self.left = length.into();
                self.end_length()
            }
        }
    }

    fn end_length(&mut self) -> FramePart {
        if self.left >> 63 != 0 {
            return FramePart::Unknown;
        }
        if self.is_masked {
            self.left += MASK_BYTES;
        }
        match self.left {
            0 => FramePart::Opcode,
            _ => FramePart::Payload,
        }
    }
}

const FIN: u8 = 0x80;
const OPCODE: u8 = 0x0f;
const MASKED: u8 = 0x80;
const MASK_BYTES: u64 = 4;

const CONTINUATION: u8 = 0;
const TEXT: u8 = 1;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_of_a_frame_is_found_however_its_bytes_arrive() {
        for is_masked in [false, true] {
            for length in [0, 1, 125, 126, 65_535, 65_536] {
                let bytes = frame(FIN | BINARY, length, is_masked);
                for piece in [1, 3, 1000, bytes.len()] {
                    let mut frames = Frames::for_server();
                    frames.is_masked = is_masked;
                    for _ in 0..2 {
                        let ends = bytes.chunks(piece).map(|piece| {
                            frames.pass(piece);
                            frames.is_between_messages()
                        });
                        let ends: Vec<bool> = ends.collect();
                        let first = ends.iter().position(|is_end| *is_end);
                        assert_eq!(first, Some(ends.len() - 1), "{length} by {piece}");
                    }
                    assert!(!frames.has_close());
                }
            }
        }
    }

    #[test]
    fn message_ends_with_its_last_fragment_and_not_with_a_ping() {
        let mut frames = Frames::for_server();
        frames.pass(&frame(TEXT, 3, false));
        assert!(frames.is_between_frames() && !frames.is_between_messages());
        let rest = [frame(FIN | PING, 0, false), frame(FIN, 200, false)].concat();
        let bytes = [rest.clone(), frame(FIN | TEXT, 1, false)].concat();
        assert_eq!(frames.pass_rest_of_message(&bytes), rest.len());
        assert!(frames.is_between_messages());
    }

    #[test]
    fn close_frame_is_found_only_where_a_frame_begins() {
        let mut frames = Frames::for_client();
        let data = frame(FIN | BINARY, 300, true);
        let close = close_of_client(CloseCode::GoingAway, [1, 2, 3, 4]);
        assert_eq!(close, [0x88, 0x82, 1, 2, 3, 4, 0x03 ^ 1, 0xe9 ^ 2]);
        frames.pass(&data[..20]);
        frames.skip_payload(100);
        assert_eq!(frames.payload_left(), data.len() as u64 - 120);
        let bytes = [&data[120..], &close].concat();
        assert_eq!(frames.pass_until_close(&bytes), data.len() - 120);
        frames.pass(&close);
        assert!(frames.has_close() && frames.is_between_frames());
    }

    #[test]
    fn bytes_that_are_not_frames_never_have_a_boundary() {
        let too_long = [0x82, 127, 255, 255, 255, 255, 255, 255, 255, 255];
        for start in [&b"SSH-2.0"[..], &frame(FIN | TEXT, 1, true), &too_long] {
            let mut frames = Frames::for_server();
            frames.pass(start);
            frames.skip_payload(u64::MAX);
            frames.pass(&frame(FIN | TEXT, 0, false));
            assert!(!frames.is_between_frames());
            assert_eq!(frames.payload_left(), u64::MAX);
        }
    }

    /// Returns a frame whose payload looks like the first bytes of close frames.
    fn frame(first: u8, length: usize, is_masked: bool) -> Vec<u8> {
        let mut bytes = vec![first];
        match length {
            0..126 => bytes.push(length as u8),
            126..65_536 => bytes.extend([126, (length >> 8) as u8, length as u8]),
            _ => bytes.extend([127].into_iter().chain((length as u64).to_be_bytes())),
        }
        if is_masked {
            bytes[1] |= MASKED;
            bytes.extend([FIN | CLOSE; 4]);
        }
        bytes.resize(bytes.len() + length, FIN | CLOSE);
        bytes
    }
}
