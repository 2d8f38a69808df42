//! gRPC calls, which are requests over HTTP/2.
//!
//! They are routed and balanced like all other requests, each by itself, and their messages pass as
//! a body. Three things are different: weir responds with a `grpc-status`, the client says how long
//! it waits, and the trailers at the end of a response show whether the backend has failed.

use std::time::Duration;

use weir_base::slab::Key;
use weir_base::time::ticks::ticks;
use weir_http::grpc::{http_status, is_grpc, timeout};
use weir_http::{Framing, RequestHead, ResponseHead};
use weir_runtime::driver::Driver;

use crate::transport::{Connections, Roles};

#[derive(Clone, Copy, Debug)]
pub(crate) struct GrpcCall {
    /// When its client stops waiting, in microseconds.
    deadline: Option<u64>,
}

impl GrpcCall {
    /// Returns the gRPC call, if the request is one.
    #[cold]
    pub(crate) fn from_head(head: &RequestHead<'_, '_>, began_micros: u64) -> Option<GrpcCall> {
        head.field("content-type").filter(|kind| is_grpc(kind))?;
        let timeout = head.field("grpc-timeout").and_then(timeout);
        Some(GrpcCall {
            deadline: timeout.map(|timeout| {
                let micros = u64::try_from(timeout.as_micros()).unwrap_or(u64::MAX);
                began_micros.saturating_add(micros)
            }),
        })
    }

    /// Sets the deadline of this connection to that of the client's call. Only for HTTP/2 streams:
    /// on other connections, the deadline is the connect timeout.
    #[cold]
    pub(crate) fn limit<D: Driver>(self, conns: &mut Connections<D>, upstream: Key) {
        let is_stream = conns
            .upstream(upstream)
            .is_some_and(|upstream| upstream.is_stream);
        if is_stream && let Some(deadline) = self.deadline {
            let left = ticks(Duration::from_micros(
                deadline.saturating_sub(conns.clock.now.micros),
            ))
            .max(1);
            conns.set_deadline(upstream, left);
        }
    }

    /// Reports whether the client has stopped waiting.
    pub(crate) fn has_expired(self, now_micros: u64) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now_micros)
    }
}

/// Returns the HTTP status that shows whether the backend has failed, or `None` if only the end
/// of the response will.
#[cold]
pub(crate) fn status_in_head(head: &ResponseHead<'_, '_>, framing: Framing) -> Option<u16> {
    if head.status() != 200 {
        return Some(head.status());
    }
    match head.field("grpc-status") {
        Some(status) => Some(http_status(status)),
        None if framing == Framing::Chunked => None,
        None => Some(200),
    }
}
