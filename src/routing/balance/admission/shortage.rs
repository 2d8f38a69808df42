//! Takes a resource that has run out from the clients that hold it, for a client that needs it.
//!
//! The holder and the client in need may be on different workers. So each worker offers its largest
//! holder. A request for the resource is granted at once if the best offer gives way to it, and is
//! recorded as a debt, which the worker with that offer then pays. Nothing is taken without a debt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::Waker;

use parking_lot::Mutex;
use weir_base::id::WorkerId;
use weir_base::slab::Key;

use super::holders::{HeldResource, Holders, LargestHolder};

/// Number of the largest clients of a worker that the other workers recognize.
const SHARED_TOTALS_MAX: usize = 256;

/// The offers and the debt for one resource of a node.
#[derive(Default)]
pub struct ResourceShortage {
    has_offers: AtomicBool,
    has_debt: AtomicBool,
    ledger: Mutex<ShortageLedger>,
}

#[derive(Default)]
struct ShortageLedger {
    offers: BTreeMap<WorkerId, (LargestHolder, Waker)>,
    /// What the largest clients held on each worker at its last survey.
    totals: BTreeMap<WorkerId, BTreeMap<u64, u64>>,
    /// Negative if more was freed than was needed.
    debt: i64,
    /// The client whose request was granted last.
    needy: Option<NeedyClient>,
}

#[derive(Clone, Copy)]
struct NeedyClient {
    client: u64,
    total: u64,
}

/// A worker's part in a [`ResourceShortage`]: the holdings that it has found, by their connections.
pub struct Reclaimer {
    shortage: Arc<ResourceShortage>,
    worker: WorkerId,
    waker: Waker,
    holders: Holders<Key>,
}

impl Reclaimer {
    #[must_use]
    pub fn new(shortage: Arc<ResourceShortage>, worker: WorkerId, waker: Waker) -> Reclaimer {
        Reclaimer {
            shortage,
            worker,
            waker,
            holders: Holders::new(0),
        }
    }

    /// Replaces the holdings of this worker.
    pub fn offer(&mut self, holders: Holders<Key>) {
        let totals = holders.largest_totals(SHARED_TOTALS_MAX);
        self.holders = holders;
        let mut ledger = self.shortage.ledger.lock();
        ledger.totals.insert(self.worker, totals);
        ledger.debt = ledger.debt.max(0);
        self.publish(&mut ledger);
    }

    /// Reports whether any worker has something to take back.
    #[must_use]
    pub fn has_offers(&self) -> bool {
        self.shortage.has_offers.load(Acquire)
    }

    /// Reports whether a client is the next to lose on this worker.
    #[must_use]
    pub fn is_largest(&self, client: u64) -> bool {
        let largest = self.holders.largest();
        largest.is_some_and(|holder| holder.client == client)
    }

    /// Reports whether something was granted that has yet to be taken back.
    fn has_debt(&self) -> bool {
        self.shortage.has_debt.load(Acquire)
    }

    /// Asks for an `amount` of the resource, and returns whether a holder will lose it. Without a
    /// `client`, only what has stalled is taken. Nothing is granted above a debt of `debt_max`.
    pub fn request(&self, client: Option<u64>, amount: u64, debt_max: u64) -> bool {
        if !self.has_offers() {
            return false;
        }
        let mut ledger = self.shortage.ledger.lock();
        let needy = client.map(|client| NeedyClient {
            client,
            total: ledger.largest_total(client).max(self.holders.total(client)),
        });
        let Some((best, waker)) = ledger.best_offer() else {
            return false;
        };
        if !gives_way(*best, needy) || ledger.debt > debt_max.cast_signed() {
            return false;
        }
        let debt = ledger.debt + amount.cast_signed();
        if debt > 0 && !self.shortage.has_debt.swap(true, Release) {
            waker.wake_by_ref();
        }
        ledger.debt = debt;
        ledger.needy = needy;
        true
    }

    /// Removes the next holding that this worker must take back. The caller reports what that has
    /// freed to [`Reclaimer::repay`].
    pub fn next_due(&mut self) -> Option<HeldResource<Key>> {
        if !self.has_debt() {
            return None;
        }
        let mut ledger = self.shortage.ledger.lock();
        let needy = ledger.needy;
        let Some((best, waker)) = ledger
            .best_offer()
            .filter(|(best, _)| ledger.debt > 0 && gives_way(*best, needy))
        else {
            ledger.debt = ledger.debt.min(0);
            self.shortage.has_debt.store(false, Release);
            return None;
        };
        // Workers with similar offers do not pass the turn to each other for every holding.
        let own = self.holders.largest();
        if !own.is_some_and(|own| gives_way(own, needy) && 2 * own.total > best.total) {
            waker.wake_by_ref();
            return None;
        }
        let holding = self.holders.next();
        self.publish(&mut ledger);
        holding
    }

    /// Records that an `amount` was taken back.
    pub fn repay(&self, amount: u64) {
        self.shortage.ledger.lock().debt -= amount.cast_signed();
    }

    fn publish(&self, ledger: &mut ShortageLedger) {
        let offers = &mut ledger.offers;
        match self.holders.largest() {
            Some(largest) => offers.insert(self.worker, (largest, self.waker.clone())),
            None => offers.remove(&self.worker),
        };
        self.shortage.has_offers.store(!offers.is_empty(), Release);
        if offers.is_empty() {
            // A later holder does not pay for a need that has passed.
            ledger.debt = ledger.debt.min(0);
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.offer(Holders::new(0));
    }
}

impl ShortageLedger {
    /// Returns the most that a client holds on one worker, if it is among the largest there.
    fn largest_total(&self, client: u64) -> u64 {
        let totals = self
            .totals
            .values()
            .filter_map(|totals| totals.get(&client));
        totals.copied().max().unwrap_or(0)
    }

    fn best_offer(&self) -> Option<&(LargestHolder, Waker)> {
        self.offers.values().max_by_key(|(holder, _)| holder.total)
    }
}

/// Reports whether a holder loses to a client. That must be much smaller, or an attacker could
/// replace its old requests by new ones, which do not count yet.
fn gives_way(holder: LargestHolder, needy: Option<NeedyClient>) -> bool {
    match needy {
        Some(needy) => needy.client != holder.client && holder.total > 2 * needy.total,
        None => holder.is_stalled,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a worker on which a client has `count` holdings.
    fn worker(
        shortage: &Arc<ResourceShortage>,
        client: u16,
        count: u32,
        is_stalled: bool,
    ) -> Reclaimer {
        let mut holders = Holders::new(0);
        holders.extend((0..count).map(|index| HeldResource {
            id: Key::new(index, 0),
            client: client.into(),
            amount: 1,
            is_stalled,
        }));
        let waker = Waker::noop().clone();
        let mut worker = Reclaimer::new(Arc::clone(shortage), WorkerId(client), waker);
        worker.offer(holders);
        worker
    }

    fn pay(worker: &mut Reclaimer) -> usize {
        let mut count = 0;
        while let Some(holding) = worker.next_due() {
            worker.repay(holding.amount);
            count += 1;
        }
        count
    }

    #[test]
    fn worker_with_the_largest_holder_takes_back_only_what_was_requested() {
        let shortage = Arc::default();
        let mut small = worker(&shortage, 1, 2, true);
        let mut large = worker(&shortage, 2, 50, true);
        assert_eq!((pay(&mut small), pay(&mut large)), (0, 0));
        assert!(small.request(Some(3), 5, 4));
        assert!(!small.request(Some(3), 5, 4));
        assert_eq!((pay(&mut small), pay(&mut large)), (0, 5));
        assert!(!small.has_debt());
        drop(large);
        assert!(small.request(None, 5, 4));
        assert_eq!(pay(&mut small), 2);
        assert!(!small.has_debt() && !small.request(Some(3), 1, 4));
    }

    #[test]
    fn holder_gives_way_only_to_a_much_smaller_client() {
        let shortage = Arc::default();
        let _similar = worker(&shortage, 1, 25, false);
        let large = worker(&shortage, 2, 50, false);
        let granted = [None, Some(1), Some(2), Some(3)].map(|client| large.request(client, 1, 9));
        assert_eq!(granted, [false, false, false, true]);
    }
}
