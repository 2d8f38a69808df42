//! Drivers for tests and fuzzing: read streams as a connection does, without QUIC.

use super::{Http3Error, Http3Session, RequestContext, RequestReader, UnidirectionalReader};
use crate::fuzz::canon;
use crate::fuzz::drive::carry;
use crate::h2::Room;

pub(super) const HEAD_BYTES: usize = 16 * 1024;

/// Reads a request stream in pieces of this length, with a pause after each but the last. Returns
/// the HTTP/1.1 bytes and the result.
pub(super) fn read_request(stream: &[u8], piece: usize) -> (Vec<u8>, Result<(), Http3Error>) {
    let (mut reader, mut out) = (RequestReader::default(), Vec::new());
    let mut context = RequestContext {
        session: &mut Http3Session::new(HEAD_BYTES, &mut Vec::new()),
        room: &mut Room::default(),
        now_micros: 0,
        out: &mut out,
    };
    let result = stream.chunks(piece).try_for_each(|input| {
        reader.pause(&mut context)?;
        reader.read(input, &mut context)
    });
    let result = result.and_then(|()| reader.finish(&mut context));
    (out, result)
}

/// Reads a unidirectional stream in pieces of this length.
pub(super) fn read_unidirectional(stream: &[u8], piece: usize) -> Result<(), Http3Error> {
    let mut session = Http3Session::new(HEAD_BYTES, &mut Vec::new());
    let mut reader = UnidirectionalReader::default();
    let mut pieces = stream.chunks(piece);
    pieces.try_for_each(|input| reader.read(input, &mut session, 0))
}

/// Treats any bytes as a request stream, and as a unidirectional one. However they are split, a
/// request stream must yield at most one request, which a backend gets in canonical form.
pub(crate) fn fuzz_http3(data: &[u8]) {
    let piece = 1 + data.len() % 13;
    for piece in [usize::MAX, piece] {
        let (text, _) = read_request(data, piece);
        let carried = carry(&text, usize::MAX);
        assert!(carried.requests.len() <= 1, "two requests in {text:?}");
        let verdict = canon::judge(&carried.stream());
        assert_eq!(verdict.violations, [""; 0], "not canonical: {data:?}");
    }
    assert_eq!(
        read_unidirectional(data, usize::MAX),
        read_unidirectional(data, piece),
        "a split changes the verdict on {data:?}"
    );
}
