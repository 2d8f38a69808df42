//! Notices that nobody is served, which makes it free to hold requests back.
//!
//! Response times can hide a queue: polls and cache hits bypass it, a flood can add quick requests
//! of its own, and a shared CPU slows down too gradually for a clear rise. Lost clients cannot be
//! hidden. They do not show that there is a queue, but they bound the price of a mistake.
//!
//! | rule | without it, in the simulator |
//! |---|---|
//! | starvation starts a drain | a client that was busy before its flood leaves 9 %, not 80 |
//! | even if one client is still served | the same flood leaves 13 % |
//! | only in a class that is usually served | long polls start it, which costs up to 46 points |
//! | only while no other page is served | a slower URL loses the tenth that it still served |
//! | it holds no other class back, on any node | a healthy page gets nothing beside a slow one |
//! | until the delay triples | a flood of a URL that usually takes 7 s leaves 21 %, not 70 |
//! | not at one of several backends of a hash | that is not ejected, which costs up to 55 points |
//! | no drain ends before a client is served | shared CPUs lose up to 7 points |
//! | unless it is shared, and its delay has grown | the nodes pause healthy pages for good |
//! | lost clients stop a flood | 3 of 16 floods at shared CPUs relapse |
//!
//! Rejected: eight lost clients in a row. Ten nodes see that by chance while half are served.

use std::time::Duration;

use crate::backends::availability::ClientMark;
use crate::backends::queue::caps::ClientLoss;

/// The lost clients in a row that are more than chance.
const REPEATED_MIN: usize = 3;

/// A class is starved once this many were lost in a row, over at least this time.
const TOTAL_MIN: usize = 16;
pub(super) const TOTAL_TIME: Duration = Duration::from_secs(4);

/// The late requests of a class that were given up since its clients were last served.
pub(super) struct Starvation {
    lost: usize,
    first: Duration,
    last: Duration,
    /// The client that was lost first, and the only other one that was served meanwhile.
    first_client: ClientMark,
    served: Option<ClientMark>,
    /// True if a response has come too late, so that patient clients would have had theirs.
    has_wasted_response: bool,
}

impl Starvation {
    pub(super) fn new(first_client: ClientMark, now: Duration) -> Starvation {
        Starvation {
            lost: 0,
            first: now,
            last: now,
            first_client,
            served: None,
            has_wasted_response: false,
        }
    }

    pub(super) fn add_lost(&mut self, client: ClientMark, now: Duration) {
        // That client may be a proxy, most of whose users are served.
        if self.served != Some(client) {
            self.lost += 1;
            self.last = now;
        }
    }

    pub(super) fn note_wasted_response(&mut self) {
        self.has_wasted_response = true;
    }

    /// Reports whether it goes on although a `client` was served. That may be the cause of it.
    pub(super) fn outlasts(&mut self, client: ClientMark) -> bool {
        client != self.first_client && *self.served.get_or_insert(client) == client
    }

    pub(super) fn loss(&self) -> ClientLoss {
        let has_lasted = self.last >= self.first + TOTAL_TIME;
        if self.lost >= TOTAL_MIN && has_lasted && self.has_wasted_response {
            ClientLoss::Total
        } else if self.lost >= REPEATED_MIN {
            ClientLoss::Repeated
        } else {
            ClientLoss::Rare
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(losses: u64, interval_millis: u64) -> Starvation {
        let mut starvation = Starvation::new(0.into(), Duration::ZERO);
        for index in 0..losses {
            starvation.add_lost(index.into(), Duration::from_millis(index * interval_millis));
        }
        starvation
    }

    #[test]
    fn total_loss_needs_many_clients_some_time_and_a_wasted_response() {
        for (losses, interval_millis, expected) in [
            (2, 9000, ClientLoss::Rare),
            (15, 1000, ClientLoss::Repeated),
            (300, 10, ClientLoss::Repeated),
            (16, 300, ClientLoss::Total),
        ] {
            let mut starvation = after(losses, interval_millis);
            assert_eq!(starvation.loss(), expected.min(ClientLoss::Repeated));
            starvation.note_wasted_response();
            assert_eq!(starvation.loss(), expected, "{losses}");
        }
    }
}
