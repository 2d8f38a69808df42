//! The body of a request on its way to a backend.
//!
//! It passes unchanged if it has a length. Chunks are decoded and encoded again, so that backends
//! get them in canonical form.

use weir_balance::route::shard::json::guard::KeyGuard;
use weir_base::cold::unlikely;
use weir_base::slab::Key;
use weir_http::{Body, BodyFraming, BodyLimits, Framing, Rejection, RejectionReason};
use weir_runtime::driver::Driver;

use super::buffered_request::BufferedRequest;
use super::detached::ExchangePermit;
use super::limits::empty_body;
use super::replay::Replay;
use crate::transport::read_buffer::{Input, ReadBuffer};
use crate::transport::{Connections, SendQueue, is_worth_splicing};
use crate::upstreams::placement::Placement;

const KEY_REPEATED: Rejection = Rejection {
    status: 400,
    reason: RejectionReason::ShardKeyRepeated,
};

/// The body of a request, and the request data kept for uses other than the current attempt.
pub(crate) struct RequestBody {
    body: Body,
    pub(super) replay: Replay,
    /// True if the rest of the request is discarded because the backend takes no more of it.
    is_discarded: bool,
    /// True while the request is incomplete, and its client waits for the backend.
    pub(super) is_held_up: bool,
    /// Its copies for mirrors, until the request is complete.
    copies: Option<Box<MirrorCopy>>,
    /// They read the content before it passes, if a key in it has chosen the group.
    guards: Vec<KeyGuard>,
}

/// Where the next bytes of a request go, unless the request is buffered.
pub(super) enum BodyTarget<'w> {
    Upstream(Key),
    /// The bytes that wait with the request for a backend.
    Queue(&'w mut Vec<u8>),
    Nowhere,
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

impl RequestBody {
    #[inline(always)]
    pub(super) fn new() -> RequestBody {
        RequestBody {
            body: empty_body(),
            replay: Replay::Nothing,
            is_discarded: false,
            is_held_up: false,
            copies: None,
            guards: Vec::new(),
        }
    }

    /// Sets how the body is framed, before any of it has passed.
    #[inline(always)]
    pub(super) fn begin(&mut self, body: Body) {
        self.body = body;
    }

    /// Returns the framing of the body, and how much of it has arrived.
    #[inline]
    pub(crate) fn body(&self) -> &Body {
        &self.body
    }

    pub(crate) fn drop_trailers(&mut self) {
        self.body.drop_trailers();
    }

    /// Sets the guards for the shard keys in the body, before any of it has passed.
    pub(crate) fn set_guards(&mut self, guards: Vec<KeyGuard>) {
        self.guards = guards;
    }

    /// Adds the guards for further keys of a request that is routed again. `waiting` is the part of
    /// its body that waits in memory. Returns false if they cannot vouch for all that has arrived.
    pub(crate) fn add_guards(&mut self, mut guards: Vec<KeyGuard>, waiting: &[u8]) -> bool {
        guards.retain(|new| {
            self.guards
                .iter()
                .all(|known| known.pointer() != new.pointer())
        });
        if guards.is_empty() {
            return true;
        }
        let framing = match self.body.remaining() {
            Some(_) => Framing::UntilClose,
            None => Framing::Chunked,
        };
        let mut decoder = Body::new(framing, BodyFraming::Content, BodyLimits::NONE);
        let mut content = Vec::new();
        let is_admitted = decoder.transcode(waiting, &mut content).is_ok()
            && decoder.bytes() == self.body.bytes()
            && all_admit(&mut guards, &content);
        self.guards.append(&mut guards);
        is_admitted
    }

    /// Applies another limit to the body; returns false if it is exceeded already.
    pub(crate) fn limit_to(&mut self, body_bytes_max: u64) -> bool {
        self.body.limit_to(body_bytes_max)
    }

    #[inline]
    pub(super) fn is_discarded(&self) -> bool {
        self.is_discarded
    }

    /// Drops the rest of the body as it arrives.
    pub(crate) fn discard(&mut self) {
        self.is_discarded = true;
    }

    /// Whether the remaining body is long, and weir needs none of its bytes.
    pub(super) fn permits_splice(&self) -> bool {
        let is_needed = self.copies.is_some() || self.is_buffered() || !self.guards.is_empty();
        self.body.is_verbatim()
            && !self.is_discarded
            && !is_needed
            && is_worth_splicing(0, self.body.remaining().unwrap_or(0))
    }

    /// Counts bytes that went to the backend by splice.
    pub(super) fn count_spliced(&mut self, count: usize) -> usize {
        self.body.take_verbatim(count)
    }

    /// Passes on `head`, which may be empty, and the part of the body that follows the first `used`
    /// bytes of `input`. Returns the bytes after the end of the body.
    ///
    /// # Errors
    /// If the body is invalid or too long.
    #[inline(always)]
    pub(super) fn forward<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        target: BodyTarget<'_>,
        head: Vec<u8>,
        input: Input,
        used: usize,
    ) -> Result<ReadBuffer, Rejection> {
        let passes = self.body.is_verbatim() && !matches!(target, BodyTarget::Queue(_));
        let mut segment = match input {
            Input::Received(segment) if passes => segment,
            input => return self.encode(conns, target, head, input, used),
        };
        segment.advance(used);
        if unlikely(!self.guards.is_empty()) {
            let length = self.body.remaining().unwrap_or(0).min(segment.len() as u64);
            if !all_admit(&mut self.guards, &segment.bytes()[..length as usize]) {
                conns.give_back(segment);
                return Err(KEY_REPEATED);
            }
        }
        let taken = self.body.take_verbatim(segment.len());
        let mut rest = ReadBuffer::default();
        if unlikely(taken < segment.len()) {
            rest = ReadBuffer::copy_from(&segment.bytes()[taken..]);
            segment.truncate(taken);
        }
        match (unlikely(self.buffered_mut()), target) {
            (Some(request), _) => request.push(conns, segment),
            (None, BodyTarget::Upstream(upstream)) if head.is_empty() => {
                conns.send(upstream, segment)
            }
            (None, BodyTarget::Upstream(upstream)) => conns.send_message(upstream, &head, segment),
            (None, BodyTarget::Queue(_) | BodyTarget::Nowhere) => conns.give_back(segment),
        }
        Ok(rest)
    }

    /// Does the same as [`RequestBody::forward`] with a copy of the bytes, which follows `out`.
    fn encode<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        target: BodyTarget<'_>,
        mut out: Vec<u8>,
        input: Input,
        used: usize,
    ) -> Result<ReadBuffer, Rejection> {
        let taken = match self.transcode(&input.bytes()[used..], &mut out) {
            Ok(taken) => taken,
            Err(rejection) => {
                input.give_back(conns);
                return Err(rejection);
            }
        };
        match (self.buffered_mut(), target) {
            (Some(request), _) => request.extend(conns, &out),
            (None, BodyTarget::Upstream(upstream)) => conns.send_bytes(upstream, &out),
            (None, BodyTarget::Queue(waiting)) => waiting.append(&mut out),
            (None, BodyTarget::Nowhere) => {}
        }
        Ok(input.into_rest(used + taken, conns))
    }

    /// Appends the body in `input` to `out`. If a guard objects, the body never becomes complete.
    fn transcode(&mut self, input: &[u8], out: &mut Vec<u8>) -> Result<usize, Rejection> {
        let mut is_admitted = true;
        let taken = self.body.transcode_until(input, out, |content| {
            is_admitted = all_admit(&mut self.guards, content);
            (!is_admitted).then_some(0)
        })?;
        if is_admitted {
            Ok(taken)
        } else {
            Err(KEY_REPEATED)
        }
    }

    #[inline]
    pub(crate) fn replay(&self) -> &Replay {
        &self.replay
    }

    /// Whether all of the request is kept, so that it can be sent although a backend has got it.
    pub(super) fn is_kept_whole(&self) -> bool {
        match self.replay {
            Replay::Nothing | Replay::Blocks { .. } => false,
            Replay::Block(_) => true,
            Replay::Buffered(_) => self.body.is_done(),
        }
    }

    /// Whether all that has arrived of the body is kept. Blocks are kept only when their sends have
    /// completed, which `is_flushed` tells.
    pub(crate) fn can_rewind(&self, is_flushed: bool) -> bool {
        match self.replay {
            Replay::Nothing => self.body.bytes() == 0 && self.body.remaining() == Some(0),
            Replay::Blocks { .. } => is_flushed && !self.is_discarded,
            Replay::Block(_) | Replay::Buffered(_) => true,
        }
    }

    /// Returns the bytes to send to the next attempt, as [`Replay::rewind`] does.
    pub(super) fn rewind<D: Driver>(
        &mut self,
        conns: &mut Connections<D>,
        unsent: SendQueue,
    ) -> SendQueue {
        if self.is_buffered() {
            // The next backend may take what the last one did not.
            self.is_discarded = false;
        }
        self.replay.rewind(conns, unsent)
    }

    /// Whether a second attempt can get the request now. A buffered body is sent to one backend at
    /// a time.
    pub(crate) fn permits_hedge(&self) -> bool {
        self.buffered().is_none_or(BufferedRequest::is_sent)
    }

    /// Sends the request, which is kept whole, to a second attempt as well.
    pub(crate) fn send_hedge<D: Driver>(&mut self, conns: &mut Connections<D>, upstream: Key) {
        match &mut self.replay {
            Replay::Block(block) => conns.send_bytes(upstream, block.bytes()),
            Replay::Buffered(request) => {
                request.rewind(conns);
                request.begin_sending(conns, upstream);
                self.is_discarded = false;
            }
            Replay::Nothing | Replay::Blocks { .. } => {}
        }
    }

    /// Frees the data kept for another attempt. A buffered body is not freed, because the current
    /// attempt may not have received all of it yet.
    #[inline(always)]
    pub(crate) fn release_blocks<D: Driver>(&mut self, conns: &mut Connections<D>) {
        if !unlikely(self.is_buffered()) {
            self.replay.release(conns);
        }
    }

    /// Frees all that is kept of the request.
    pub(crate) fn release<D: Driver>(&mut self, conns: &mut Connections<D>) {
        self.replay.release(conns);
    }

    #[inline]
    pub(crate) fn is_buffered(&self) -> bool {
        self.buffered().is_some()
    }

    #[inline]
    pub(crate) fn buffered(&self) -> Option<&BufferedRequest> {
        match &self.replay {
            Replay::Buffered(request) => Some(request),
            _ => None,
        }
    }

    #[inline]
    pub(crate) fn buffered_mut(&mut self) -> Option<&mut BufferedRequest> {
        match &mut self.replay {
            Replay::Buffered(request) => Some(request),
            _ => None,
        }
    }

    /// Makes the content of the body go to `request`.
    pub(super) fn begin_buffering(&mut self, request: BufferedRequest) {
        self.replay = Replay::Buffered(Box::new(request));
        self.body.set_output(BodyFraming::Raw);
    }

    /// Decides the framing of a buffered body.
    pub(super) fn end_buffering<D: Driver>(&mut self, conns: &mut Connections<D>) {
        if let Replay::Buffered(request) = &mut self.replay {
            request.seal(conns, &mut self.body);
        }
    }

    /// Whether copies for mirrors wait for the rest of the body.
    #[inline]
    pub(crate) fn has_copies(&self) -> bool {
        self.copies.is_some()
    }

    pub(crate) fn add_copy(&mut self, mut copy: Box<MirrorCopy>) {
        copy.next = self.copies.take();
        self.copies = Some(copy);
    }

    /// Removes its copies for mirrors.
    pub(crate) fn take_copies(&mut self) -> impl Iterator<Item = Box<MirrorCopy>> + use<> {
        let mut rest = self.copies.take();
        std::iter::from_fn(move || {
            let mut copy = rest.take()?;
            rest = copy.next.take();
            Some(copy)
        })
    }

    pub(super) fn held_bytes(&self) -> usize {
        let copies = std::iter::successors(self.copies.as_deref(), |copy| copy.next.as_deref());
        let copied: usize = copies.map(|copy| copy.bytes.capacity()).sum();
        copied + self.replay.held_bytes()
    }
}

fn all_admit(guards: &mut [KeyGuard], content: &[u8]) -> bool {
    guards.iter_mut().all(|guard| guard.admits(content))
}
