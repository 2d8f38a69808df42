//! The stream of one request: from quinn-proto through `http::h3` to the worker, and back.
//!
//! A stream is read only when the worker wants more, so unread bytes stay in quinn-proto and keep
//! the client's window shut.

use quinn_proto::{ReadError, RecvStream, SendStream, VarInt, WriteError};
use weir_base::limits::BUFFER_BYTES;
use weir_http::h3::{Http3Code, Http3Error, RequestContext, RequestReader, ResponseWriter};

use crate::event::{ReadProgress, WriteProgress};
use crate::receive_window::{ReadSummary, UploadState};

/// Number of bytes after which a read ends. With one more packet they still fit into a block.
const READ_BYTES: usize = BUFFER_BYTES - 2048;

/// Number of bytes reserved for the frames of a response head.
const HEAD_BYTES: usize = 512;

#[derive(Default)]
pub(crate) struct RequestStream {
    pub(crate) opened_micros: u64,
    pub(crate) upload: UploadState,
    reader: RequestReader,
    writer: ResponseWriter,
    /// Frames that the stream has not taken yet.
    frames: Vec<u8>,
    /// Number of bytes from which `frames` were made. They count as used only when all frames are
    /// taken, so that the worker never regards a response as sent while a part of it is here.
    translated: usize,
    /// The reason why the stream must be reset.
    pub(crate) error: Option<Http3Code>,
}

pub(crate) fn varint(code: Http3Code) -> VarInt {
    VarInt::from_u32(code as u32)
}

impl RequestStream {
    pub(crate) fn new(opened_micros: u64) -> RequestStream {
        RequestStream {
            opened_micros,
            ..RequestStream::default()
        }
    }

    /// Reads about one block of the request. `Failed` means that the client has reset the stream.
    pub(crate) fn read(
        &mut self,
        mut stream: RecvStream<'_>,
        context: &mut RequestContext<'_>,
        summary: &mut ReadSummary,
    ) -> Result<ReadProgress, Http3Error> {
        let Ok(mut chunks) = stream.read(true) else {
            return Ok(ReadProgress::Open);
        };
        while context.out.len() < READ_BYTES {
            match chunks.next(READ_BYTES) {
                Ok(Some(chunk)) => {
                    summary.bytes += chunk.bytes.len() as u32;
                    self.reader.read(&chunk.bytes, context)?;
                }
                Ok(None) => return self.reader.finish(context).map(|()| ReadProgress::Complete),
                Err(ReadError::Blocked) => {
                    summary.is_drained = true;
                    self.reader.pause(context)?;
                    break;
                }
                Err(ReadError::Reset(_)) => return Ok(ReadProgress::Failed),
            }
        }
        summary.body_left = self.reader.body_left();
        Ok(ReadProgress::Open)
    }

    /// Writes as much of the response as the windows permit, and ends the stream after its last
    /// byte.
    pub(crate) fn write(&mut self, mut stream: SendStream<'_>, bytes: &[u8]) -> WriteProgress {
        let mut progress = WriteProgress::default();
        loop {
            if self.frames.is_empty() {
                progress.used += std::mem::take(&mut self.translated);
                if progress.used == bytes.len() {
                    break;
                }
            }
            let rest = &bytes[progress.used..];
            let offered = match (&self.frames[..], self.writer.verbatim(rest.len())) {
                ([], 0) => {
                    self.frames.reserve(HEAD_BYTES);
                    let to_head = self.reader.is_head;
                    self.translated = self.writer.translate(rest, to_head, &mut self.frames);
                    continue;
                }
                ([], count) => &rest[..count],
                (frames, _) => frames,
            };
            let count = match stream.write(offered) {
                Ok(count) => count,
                // If the client has stopped the stream, an event reports that.
                Err(WriteError::Blocked | WriteError::Stopped(_) | WriteError::ClosedStream) => {
                    return progress;
                }
            };
            progress.has_moved = true;
            if self.frames.is_empty() {
                self.writer.sent_verbatim(count);
                progress.used += count;
            } else {
                self.frames.drain(..count);
            }
        }
        // A stream that waits for its backend holds no buffer.
        self.frames = Vec::new();
        if self.has_response() {
            let _ = stream.finish();
        }
        progress
    }

    /// Whether the stream has taken the whole response. That to a malformed request does not count:
    /// its stream must be reset (RFC 9114 section 4.1.2).
    pub(crate) fn has_response(&self) -> bool {
        self.writer.is_complete() && self.frames.is_empty() && !self.reader.is_malformed
    }

    pub(crate) fn is_malformed(&self) -> bool {
        self.reader.is_malformed
    }

    /// Returns the code with which the worker's end of this stream is closed.
    pub(crate) fn closing_code(&self) -> Http3Code {
        match self.error {
            Some(code) => code,
            None if self.reader.is_malformed => Http3Code::MessageError,
            None if self.has_response() => Http3Code::NoError,
            None if self.reader.has_head() => Http3Code::InternalError,
            None => Http3Code::RequestRejected,
        }
    }

    pub(crate) fn held_bytes(&self) -> usize {
        size_of::<RequestStream>() + self.reader.held_bytes() + self.frames.capacity()
    }
}
