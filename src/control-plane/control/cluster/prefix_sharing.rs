//! Sends and receives the reports of groups with the policy `prefix`.

use std::future::pending;
use std::sync::{Arc, Weak};

use tokio::time::Interval;
use weir_balance::backends::prefix::sharing::{MESSAGE_BYTES_MAX, PrefixSharing, REPORT_INTERVAL};
use weir_balance::table::Table;
use weir_cluster::{FACT_BYTES_MAX, Membership, Moment, NodeIdentity};
use weir_runtime::clock::ticks;

// A datagram has room for this much.
const _: () = assert!(MESSAGE_BYTES_MAX <= FACT_BYTES_MAX);

pub(super) struct PrefixReports {
    sharing: PrefixSharing,
    /// The table whose groups are shared.
    table: Weak<Table>,
    ticks: Interval,
}

impl PrefixReports {
    pub(super) fn new() -> PrefixReports {
        PrefixReports {
            sharing: PrefixSharing::default(),
            table: Weak::new(),
            ticks: ticks(REPORT_INTERVAL),
        }
    }

    /// Continues with the groups of the current table.
    pub(super) fn follow(&mut self, table: &Arc<Table>) {
        if self.table.as_ptr() != Arc::as_ptr(table) {
            self.table = Arc::downgrade(table);
            self.sharing.adopt(table);
        }
    }

    /// Waits until it is time to [`send`](Self::send): for ever if no group has the policy.
    pub(super) async fn due(&mut self) {
        if self.sharing.is_empty() {
            return pending().await;
        }
        self.ticks.tick().await;
    }

    pub(super) fn send(&mut self, members: &mut Membership, now: Moment) {
        let peers = members.peers().filter(|peer| peer.standing.is_there());
        for message in self.sharing.step(peers.count(), now) {
            members.say_prefixes(&message);
        }
    }

    pub(super) fn receive(&mut self, from: &NodeIdentity, message: &[u8], now: Moment) {
        self.sharing.receive(&from.name, message, now);
    }
}
