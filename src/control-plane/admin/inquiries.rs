//! Asks all workers, and collects their replies.

use std::sync::mpsc::{SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use weir_link::connection_dump::Inquiry;

use crate::ApiContext;

/// Time limit for the replies. A healthy worker needs milliseconds.
const WITHIN: Duration = Duration::from_secs(5);

/// Polling interval for replies.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// The reply of each worker; `None` for one that has not replied in time.
pub(crate) struct WorkerReplies<T>(pub(crate) Vec<Option<T>>);

impl<T> WorkerReplies<T> {
    pub(crate) async fn to(
        sources: &ApiContext,
        inquiry: impl Fn(SyncSender<T>) -> Inquiry,
    ) -> Self {
        let mut channels = Vec::new();
        for requester in sources.node.dump_requesters.lock().await.iter_mut() {
            let (sender, receiver) = sync_channel(1);
            requester.ask(inquiry(sender));
            channels.push(receiver);
        }
        let deadline = Instant::now() + WITHIN;
        let mut replies = Vec::new();
        for channel in channels {
            replies.push(loop {
                match channel.try_recv() {
                    Err(TryRecvError::Empty) if Instant::now() < deadline => {}
                    received => break received.ok(),
                }
                sleep(LOOK_EVERY).await;
            });
        }
        WorkerReplies(replies)
    }

    /// Returns the numbers of the workers that have not replied.
    pub(crate) fn silent(&self) -> Vec<usize> {
        (0..self.0.len())
            .filter(|at| self.0[*at].is_none())
            .collect()
    }

    pub(crate) fn received(self) -> impl Iterator<Item = T> {
        self.0.into_iter().flatten()
    }
}
