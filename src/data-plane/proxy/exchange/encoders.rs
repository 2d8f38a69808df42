//! The encoders for gzip (RFC 1952) and zstd (RFC 8878). Their state takes 300 to 400 KB, which a
//! response that is idle must not hold.
//!
//! One deflate state serves all responses of a worker: after a flush, a fresh state can continue
//! the stream of another. That costs the matches with earlier parts, and only if another response
//! has had a turn in between. A frame of zstd cannot be continued like that, and many clients stop
//! reading after the first frame. So a response holds a zstd context until it ends, and gets gzip
//! if none is free.

use std::cell::RefCell;
use std::rc::Rc;

use weir_base::limits::{COMPRESSION_TURN_BYTES, ZSTD_STREAMS_MAX};
use weir_config::ContentCoding;
use zlib_rs::{Deflate, DeflateFlush};
use zstd_safe::zstd_sys::ZSTD_EndDirective;
use zstd_safe::{CCtx, CParameter, InBuffer, OutBuffer, ResetDirective};

use crate::transport::ExchangeId;

/// Level 6 takes 1.7 times the CPU, for a result that is smaller by 2 % of the input.
const GZIP_LEVEL: i32 = 2;
const ZSTD_LEVEL: i32 = 1;

/// Both algorithms find matches in the last 32 KiB.
const WINDOW_BITS: u8 = 15;

/// Deflate, without name and time, from an unknown system.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];

/// Room for the output of a turn. Content that cannot be compressed grows by an eighth at most.
const OUTPUT_BYTES: usize = 2 * COMPRESSION_TURN_BYTES;

type ZstdContext = Rc<RefCell<CCtx<'static>>>;

/// The state of the encoders of a worker, which is allocated when it is first needed.
#[derive(Default)]
pub(crate) struct Encoders {
    /// The deflate state, with the exchange whose content it has seen last.
    deflate: Option<(Deflate, ExchangeId)>,
    /// A context is free if no response has a reference to it.
    zstd: Vec<ZstdContext>,
    output: Vec<u8>,
}

/// The state of one response.
pub(crate) enum Encoder {
    /// The checksum and the length of the content so far.
    Gzip {
        crc: u32,
        length: u64,
    },
    Zstd(ZstdContext),
    /// The client accepts only zstd, and no context was free.
    Plain,
}

impl Encoder {
    pub(crate) fn coding(&self) -> Option<ContentCoding> {
        match self {
            Encoder::Gzip { .. } => Some(ContentCoding::Gzip),
            Encoder::Zstd(_) => Some(ContentCoding::Zstd),
            Encoder::Plain => None,
        }
    }
}

impl Encoders {
    /// Returns an encoder for the first of these algorithms that is available. `is_whole` is true
    /// if the response needs it for one turn only.
    pub(crate) fn choose(&mut self, codings: &[ContentCoding], is_whole: bool) -> Encoder {
        let available = codings.iter().find_map(|coding| match coding {
            ContentCoding::Gzip => Some(Encoder::Gzip { crc: 0, length: 0 }),
            ContentCoding::Zstd => self.free_zstd(is_whole).map(Encoder::Zstd),
        });
        available.unwrap_or(Encoder::Plain)
    }

    /// Encodes the content of a turn, so that a client can decode all of it; with `is_last` the
    /// stream ends. Returns `None` if the encoder has no memory.
    pub(crate) fn encode<'e>(
        &'e mut self,
        id: ExchangeId,
        encoder: &mut Encoder,
        content: &'e [u8],
        is_last: bool,
    ) -> Option<&'e [u8]> {
        self.output.resize(OUTPUT_BYTES, 0);
        let written = match encoder {
            Encoder::Plain => return Some(content),
            Encoder::Zstd(context) => write_zstd(
                &mut context.borrow_mut(),
                content,
                is_last,
                &mut self.output,
            )?,
            Encoder::Gzip { crc, length } => {
                let mut written = self.write_deflate(id, content, *length == 0, is_last)?;
                *crc = zlib_rs::crc32::crc32(*crc, content);
                *length += content.len() as u64;
                if is_last {
                    // The format has the length modulo 2^32.
                    let trailer = [crc.to_le_bytes(), (*length as u32).to_le_bytes()];
                    let room = self.output.get_mut(written..written + 8)?;
                    room.copy_from_slice(trailer.as_flattened());
                    written += 8;
                }
                written
            }
        };
        Some(&self.output[..written])
    }

    /// Writes deflate blocks to `output`, the first ones behind the header of gzip; returns the
    /// number of bytes.
    fn write_deflate(
        &mut self,
        id: ExchangeId,
        content: &[u8],
        is_first: bool,
        is_last: bool,
    ) -> Option<usize> {
        let new = || (Deflate::new(GZIP_LEVEL, false, WINDOW_BITS), id);
        let (deflate, user) = self.deflate.get_or_insert_with(new);
        if is_first || *user != id {
            // Nothing may refer to the content of another response.
            deflate.reset();
            *user = id;
        }
        let header: &[u8] = if is_first { &GZIP_HEADER } else { &[] };
        let (start, output) = self.output.split_at_mut(header.len());
        start.copy_from_slice(header);
        let flush = if is_last {
            DeflateFlush::Finish
        } else {
            DeflateFlush::SyncFlush
        };
        let before = deflate.total_out();
        deflate.compress(content, output, flush).ok()?;
        let written = (deflate.total_out() - before) as usize;
        (written < output.len()).then_some(header.len() + written)
    }

    fn free_zstd(&mut self, is_whole: bool) -> Option<ZstdContext> {
        // One more is reserved, so that long streams do not keep short responses from zstd.
        let count_max = ZSTD_STREAMS_MAX + usize::from(is_whole);
        let mut usable = self.zstd.iter().take(count_max);
        if let Some(free) = usable.find(|context| Rc::strong_count(context) == 1) {
            free.borrow_mut().reset(ResetDirective::SessionOnly).ok()?;
            return Some(Rc::clone(free));
        }
        if self.zstd.len() >= count_max {
            return None;
        }
        let mut context = CCtx::try_create()?;
        for parameter in [
            CParameter::CompressionLevel(ZSTD_LEVEL),
            CParameter::WindowLog(WINDOW_BITS.into()),
        ] {
            context.set_parameter(parameter).ok()?;
        }
        self.zstd.push(Rc::new(RefCell::new(context)));
        self.zstd.last().cloned()
    }
}

/// Writes blocks of a zstd frame to `output`; returns the number of bytes.
fn write_zstd(
    context: &mut CCtx<'_>,
    content: &[u8],
    is_last: bool,
    output: &mut [u8],
) -> Option<usize> {
    let directive = if is_last {
        ZSTD_EndDirective::ZSTD_e_end
    } else {
        ZSTD_EndDirective::ZSTD_e_flush
    };
    let mut output = OutBuffer::around(output);
    let mut input = InBuffer::around(content);
    let left = context.compress_stream2(&mut output, &mut input, directive);
    (left == Ok(0)).then(|| output.pos())
}
