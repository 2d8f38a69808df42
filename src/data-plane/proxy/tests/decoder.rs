//! Decodes compressed bodies as a strict client does: one gzip member, or one frame of zstd.

use zlib_rs::{Inflate, InflateFlush, Status};
use zstd_safe::{DCtx, InBuffer, OutBuffer};

use crate::tests::message::Message;

/// Returns the content of a response, as far as it has arrived. Checks that the compressed stream
/// ends where the response does.
pub(super) fn decoded(response: &Message) -> Vec<u8> {
    let body = &response.body;
    let (mut content, mut room) = (Vec::new(), vec![0; 32 * 1024]);
    let (used, has_ended) = match response.field("content-encoding") {
        _ if body.is_empty() => return Vec::new(),
        None => return body.clone(),
        Some("gzip") => {
            // Adding 16 to the bits of the window asks for the header and the checksum of gzip.
            let mut inflate = Inflate::new(true, 15 + 16);
            loop {
                let rest = &body[inflate.total_in() as usize..];
                let status = inflate.decompress(rest, &mut room, InflateFlush::NoFlush);
                content.extend(&room[..inflate.total_out() as usize - content.len()]);
                match status.expect("valid gzip") {
                    Status::Ok => {}
                    status => break (inflate.total_in() as usize, status == Status::StreamEnd),
                }
            }
        }
        Some("zstd") => {
            let (mut context, mut input) = (DCtx::create(), InBuffer::around(body));
            loop {
                let mut output = OutBuffer::around(&mut room[..]);
                let left = context.decompress_stream(&mut output, &mut input);
                content.extend(output.as_slice());
                let has_ended = left.expect("valid zstd") == 0;
                if has_ended || output.pos() == 0 && input.pos() == body.len() {
                    break (input.pos(), has_ended);
                }
            }
        }
        Some(other) => panic!("Content-Encoding: {other}"),
    };
    assert_eq!(used, body.len(), "bytes follow the compressed stream");
    assert!(has_ended || !response.is_whole, "the stream has no end");
    content
}
