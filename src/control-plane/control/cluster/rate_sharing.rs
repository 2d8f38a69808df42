//! Lets the nodes count rate limits together: sends the requests that this node has admitted,
//! and counts those of the others.

use std::future::{pending, poll_fn};
use std::sync::Arc;

use tokio::time::{Instant, sleep_until};
use weir_balance::admission::client_limits::ClientLimits;
use weir_base::counted_request::CountedRequest;
use weir_cluster::{
    COUNTED_REQUESTS_MAX, Membership, Moment, RateMessageBacklog, RateMessagePacer,
};
use weir_runtime::clock::unix_micros;

#[derive(Default)]
pub(super) struct RateSharing {
    /// `None` before the first table.
    limits: Option<Arc<ClientLimits>>,
    /// The number of nodes that serve, this one included.
    nodes: u32,
    pacer: RateMessagePacer,
    backlog: RateMessageBacklog,
}

impl RateSharing {
    /// Sets the number of nodes that share the limits.
    pub(super) fn share(&mut self, limits: &Arc<ClientLimits>, nodes: usize) {
        limits.share_with(nodes);
        self.nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
        self.limits = Some(Arc::clone(limits));
    }

    /// Waits until there are requests to send, and this node may send them. Loses none if it is
    /// cancelled. `origin` is the start of the cluster's clock.
    pub(super) async fn admitted(&self, origin: Instant) -> Vec<CountedRequest> {
        let Some(limits) = &self.limits else {
            return pending().await;
        };
        // Even a timer that has expired can take a millisecond.
        if origin.elapsed() < self.pacer.next_at() {
            sleep_until(origin + self.pacer.next_at()).await;
        }
        poll_fn(|context| limits.reports().poll_take(context, COUNTED_REQUESTS_MAX)).await
    }

    pub(super) fn send(&mut self, requests: &[CountedRequest], to: &mut Membership, now: Moment) {
        to.say_counted_requests(requests);
        self.pacer.sent(self.nodes, now);
    }

    /// Notes that this node looks for messages, whether or not there are any.
    pub(super) fn look(&mut self, now: Moment) {
        self.backlog.look(now);
    }

    /// Counts the requests that another node has reported.
    pub(super) fn receive(&self, requests: &[CountedRequest]) {
        let Some(limits) = &self.limits else { return };
        let now = unix_micros();
        for request in requests {
            if !self.backlog.has_expired(request) {
                limits.count_reported(request, now);
            }
        }
    }
}
