//! Asks all workers, and collects their replies.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use weir_link::connection_dump::{DumpRequester, Inquiry};

/// Time limit for the replies. A healthy worker needs milliseconds.
const WITHIN: Duration = Duration::from_secs(5);

/// Polling interval for replies.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Sends inquiries, one to each worker; clones share the channels.
#[derive(Clone, Default)]
pub struct WorkerInquiries(Arc<Mutex<Vec<DumpRequester>>>);

impl WorkerInquiries {
    pub(crate) fn new(requesters: Vec<DumpRequester>) -> WorkerInquiries {
        WorkerInquiries(Arc::new(Mutex::new(requesters)))
    }

    /// Sends each worker an order of its own, which has no reply.
    pub(crate) async fn order(self, orders: Vec<Inquiry>) {
        for (requester, order) in self.0.lock().await.iter_mut().zip(orders) {
            requester.ask(order);
        }
    }

    /// Returns the reply of each worker; `None` for one that has not replied in time.
    pub async fn ask<T>(&self, inquiry: impl Fn(SyncSender<T>) -> Inquiry) -> Vec<Option<T>> {
        let mut channels = Vec::new();
        for requester in self.0.lock().await.iter_mut() {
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
        replies
    }
}
