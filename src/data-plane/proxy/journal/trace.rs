//! The traces of requests: continued if the client sends one, started otherwise.
//!
//! Ids are made from the seed of this process and a counter, mixed by a bijection: they are unique
//! on a worker, and the next one cannot be guessed from outside. Of the traces that start here, one
//! in `sample` is recorded. A continued trace is recorded if its `traceparent` requests it. If the
//! listener has trusted proxies, this applies only to their requests. Traces that other clients ask
//! to record are sampled at one in `sample`, so that no client can have all of its requests
//! recorded.

use weir_base::splitmix::mix;
use weir_base::trace::TraceContext;
use weir_http::RequestHead;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Trace {
    pub(crate) context: TraceContext,
    /// True if the client sent it.
    pub(crate) is_continued: bool,
}

/// Creates trace ids and decides which traces are recorded.
pub(crate) struct Traces {
    seed: u64,
    count: u64,
    sample: u32,
    /// Number of new traces until the next one that is recorded.
    until_next: u32,
}

impl Traces {
    /// Creates a source that records one in `sample` of the traces that start here.
    pub(crate) fn new(seed: u64, sample: u32) -> Traces {
        Traces {
            seed: mix(seed),
            count: 0,
            sample,
            until_next: 1,
        }
    }

    /// Returns the trace of the request with this head. If `may_decide` is false, its client does
    /// not decide whether the trace is recorded.
    pub(crate) fn start_trace(&mut self, head: &RequestHead<'_, '_>, may_decide: bool) -> Trace {
        let span = self.number();
        let mut fields = head.fields_named("traceparent");
        // If there are two `traceparent` headers, both are ignored.
        let field = if let Some(first) = fields.next()
            && fields.next().is_none()
        {
            Some(first)
        } else {
            None
        };
        match field.and_then(|field| TraceContext::continued(field, span)) {
            Some(context) => Trace {
                context: if may_decide || !context.is_sampled() || self.is_next() {
                    context
                } else {
                    context.unsampled()
                },
                is_continued: true,
            },
            None => Trace {
                context: self.begun(span),
                is_continued: false,
            },
        }
    }

    fn begun(&mut self, span: u64) -> TraceContext {
        let trace = u128::from(self.number()) << 64 | u128::from(self.number());
        TraceContext::begun(trace, span, self.is_next())
    }

    /// Reports whether it is the turn of this trace to be recorded.
    fn is_next(&mut self) -> bool {
        self.until_next -= 1;
        let is_next = self.until_next == 0;
        if is_next {
            self.until_next = self.sample;
        }
        is_next
    }

    fn number(&mut self) -> u64 {
        self.count += 1;
        mix(self
            .seed
            .wrapping_add(self.count.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn one_of_so_many_is_recorded_and_no_number_comes_twice() {
        let mut traces = Traces::new(7, 10);
        let begun: Vec<TraceContext> = (0..100).map(|span| traces.begun(span + 1)).collect();
        assert_eq!(begun.iter().filter(|trace| trace.is_sampled()).count(), 10);
        assert!(begun[0].is_sampled(), "the first shows that it works");
        let numbers: HashSet<u128> = begun.iter().map(|trace| trace.trace).collect();
        assert_eq!(numbers.len(), 100);
    }
}
