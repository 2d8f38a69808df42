//! The unidirectional streams of a client: its control stream, and the two of QPACK (RFC 9114
//! section 6.2, RFC 9204 section 4.2).
//!
//! Nothing on them changes what we send, since we use neither push nor a dynamic table. They are
//! read to find violations of the protocol, and to charge for floods.

use super::frame::{
    CANCEL_PUSH, FramePiece, FrameSplitter, GOAWAY, Http3Code, Http3Error, MAX_PUSH_ID, SETTINGS,
    UNKNOWN_BYTES_MAX, VarintReader, is_defined, read_varint,
};
use super::session::Http3Session;

/// Maximum length of the frames whose payload is read. Browsers send 40 bytes of settings.
const PAYLOAD_MAX: u64 = 1024;

/// Maximum number of bytes of an integer of QPACK after its prefix.
const CONTINUATIONS_MAX: u8 = 9;

/// Reads one unidirectional stream.
#[derive(Debug, Default)]
pub struct UnidirectionalReader {
    kind: VarintReader,
    /// `None` until the kind of the stream has arrived.
    content: Option<StreamContent>,
}

#[derive(Debug)]
enum StreamContent {
    Control(ControlReader),
    Encoder,
    /// With the number of bytes after the prefix of an integer that goes on.
    Decoder(Option<u8>),
}

#[derive(Debug, Default)]
struct ControlReader {
    frames: FrameSplitter,
    /// The kind of the current frame; `None` before the first one.
    kind: Option<u64>,
    payload: Vec<u8>,
    max_push_id: u64,
    go_away: Option<u64>,
}

impl UnidirectionalReader {
    /// Reads the next bytes of the stream.
    ///
    /// # Errors
    /// A stream error if the stream is of an unknown kind, and must not be read any further.
    pub fn read(
        &mut self,
        mut input: &[u8],
        session: &mut Http3Session,
        now_micros: u64,
    ) -> Result<(), Http3Error> {
        if self.content.is_none()
            && let Some(kind) = self.kind.next(&mut input)
        {
            self.content = Some(StreamContent::from_kind(kind, session)?);
        }
        match &mut self.content {
            None => {}
            Some(StreamContent::Control(control)) => control.read(input, session, now_micros)?,
            Some(StreamContent::Encoder) => {
                for byte in input {
                    // The only possible instruction sets the capacity of the table to 0.
                    if *byte != 0x20 {
                        return Err(Http3Code::EncoderStreamError.into());
                    }
                    session.ignored(now_micros)?;
                }
            }
            Some(StreamContent::Decoder(continued)) => {
                for byte in input {
                    *continued = match *continued {
                        Some(..CONTINUATIONS_MAX) if byte & 0x80 == 0 => None,
                        Some(count @ ..CONTINUATIONS_MAX) => Some(count + 1),
                        // The only possible instruction cancels a stream.
                        None if byte >> 6 == 1 => {
                            session.ignored(now_micros)?;
                            (*byte == 0x7f).then_some(0)
                        }
                        _ => return Err(Http3Code::DecoderStreamError.into()),
                    };
                }
            }
        }
        Ok(())
    }

    /// Whether the end of this stream is an error of the connection.
    #[must_use]
    pub fn is_critical(&self) -> bool {
        self.content.is_some()
    }
}

impl StreamContent {
    fn from_kind(kind: u64, session: &mut Http3Session) -> Result<StreamContent, Http3Error> {
        let content = match kind {
            0 => StreamContent::Control(ControlReader::default()),
            // Only a server may push.
            1 => return Err(Http3Code::StreamCreationError.into()),
            2 => StreamContent::Encoder,
            3 => StreamContent::Decoder(None),
            _ => return Err(Http3Error::Stream(Http3Code::StreamCreationError)),
        };
        if session.opened_kinds & 1 << kind != 0 {
            return Err(Http3Code::StreamCreationError.into());
        }
        session.opened_kinds |= 1 << kind;
        Ok(content)
    }
}

impl ControlReader {
    fn read(
        &mut self,
        mut input: &[u8],
        session: &mut Http3Session,
        now_micros: u64,
    ) -> Result<(), Http3Code> {
        while let Some(piece) = self.frames.next(&mut input) {
            match piece {
                FramePiece::Start { kind, length } => {
                    self.begin(kind, length)?;
                    if kind != SETTINGS {
                        session.ignored(now_micros)?;
                    }
                }
                FramePiece::Payload(bytes) if self.kind.is_some_and(is_defined) => {
                    self.payload.extend_from_slice(bytes);
                }
                FramePiece::Payload(_) => {}
            }
            if self.frames.is_between_frames() {
                self.end_frame()?;
            }
        }
        Ok(())
    }

    fn begin(&mut self, kind: u64, length: u64) -> Result<(), Http3Code> {
        let is_first = self.kind.replace(kind).is_none();
        if is_first && kind != SETTINGS {
            return Err(Http3Code::MissingSettings);
        }
        let length_max = if is_first || matches!(kind, CANCEL_PUSH | GOAWAY | MAX_PUSH_ID) {
            PAYLOAD_MAX
        } else if is_defined(kind) {
            return Err(Http3Code::FrameUnexpected);
        } else {
            UNKNOWN_BYTES_MAX
        };
        if length > length_max {
            return Err(Http3Code::ExcessiveLoad);
        }
        Ok(())
    }

    fn end_frame(&mut self) -> Result<(), Http3Code> {
        let payload = std::mem::take(&mut self.payload);
        let mut rest = &payload[..];
        let kind = match self.kind {
            Some(SETTINGS) => return check_settings(rest),
            Some(kind) if is_defined(kind) => kind,
            _ => return Ok(()),
        };
        let id = read_varint(&mut rest).ok_or(Http3Code::FrameError)?;
        if !rest.is_empty() {
            return Err(Http3Code::FrameError);
        }
        match kind {
            GOAWAY if self.go_away.is_none_or(|before| id <= before) => self.go_away = Some(id),
            MAX_PUSH_ID if id >= self.max_push_id => self.max_push_id = id,
            // Also every CANCEL_PUSH, because we never promise a push.
            _ => return Err(Http3Code::IdError),
        }
        Ok(())
    }
}

fn check_settings(mut payload: &[u8]) -> Result<(), Http3Code> {
    let mut seen = Vec::new();
    while !payload.is_empty() {
        let setting = read_varint(&mut payload).zip(read_varint(&mut payload));
        let (id, _) = setting.ok_or(Http3Code::FrameError)?;
        let is_of_http2 = matches!(id, 0 | 2..=5);
        if is_of_http2 || seen.contains(&id) {
            return Err(Http3Code::SettingsError);
        }
        seen.push(id);
    }
    Ok(())
}
