//! What is kept of the body of a request.

use weir_base::slab::Key;
use weir_http::Body;

use super::detached::ExchangePermit;
use crate::transport::spool::BodyBuffer;
use crate::upstreams::placement::Placement;

/// A request with the part of its body that has arrived.
pub(crate) struct BufferedRequest {
    /// The head as backends get it.
    pub(crate) head: Vec<u8>,
    pub(crate) body: BodyBuffer,
    /// How the head must announce the body, once that is known.
    pub(crate) framing: Option<BufferedFraming>,
    /// The length of the body at which a backend is chosen in any case.
    pub(crate) limit: u64,
    /// The connection to which it is being sent; `None` until the next attempt.
    pub(crate) upstream: Option<Key>,
}

/// The framing with which backends get a buffered body.
#[derive(Clone, Copy)]
pub(crate) enum BufferedFraming {
    /// The client has declared the length.
    Declared,
    /// A chunked body is complete, and has this length.
    Length(u64),
    /// This many bytes of a chunked body are here, and become its first chunk.
    FirstChunk(u64),
}

impl BufferedRequest {
    /// Reports whether an attempt has got all that is here.
    pub(crate) fn is_sent(&self) -> bool {
        self.upstream.is_some() && self.body.is_sent()
    }
}

/// The copy of a request whose body is still arriving.
pub(crate) struct MirrorCopy {
    pub(crate) placement: Placement,
    pub(crate) body: Body,
    /// The request so far, as the mirror gets it.
    pub(crate) bytes: Vec<u8>,
    pub(crate) _permit: ExchangePermit,
    /// The copy for another mirror of the same route.
    pub(crate) next: Option<Box<MirrorCopy>>,
}
