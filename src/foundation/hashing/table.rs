//! Rendezvous computed in advance: the first visitor of each row of a table.
//!
//! Ten thousand members visiting each of 2^18 rows would be 2.6 billion visits. So only the early
//! visits are computed, up to the time at which, with `n` members, about one row in `n` is still
//! free. For each row that is still free, the visits of all members are compared. That takes
//! `ln(members) + 1` steps for each row; computing visits until no row is free would take
//! `ln(rows)`.

use super::members::{IndexedMember, indices};
use super::rendezvous::{Order, PART_ROWS, PARTS, ROWS, Visits, bid, visit_time};
use super::rows::Rows;

/// A row without a bid.
const FREE: u64 = u64::MAX;

/// Creates the table.
pub(super) fn build(entries: &[IndexedMember]) -> Rows {
    let visits = Visits::new(entries);
    let orders: Vec<Order> = entries.iter().map(|entry| Order::new(entry.key)).collect();
    let end = fill_deadline(entries);
    let mut owners = Vec::new();
    for part in 0..PARTS {
        let mut bids = [FREE; PART_ROWS as usize];
        for ((position, entry), order) in (0..).zip(entries).zip(&orders) {
            let visits = order
                .visits_to(part)
                .map(|(visit, row)| (visit_time(visit, entry.weight), row));
            for (time, row) in visits.take_while(|(time, _)| *time < end) {
                let best = &mut bids[row as usize];
                *best = (*best).min(bid(time, position));
            }
        }
        let bids = (part * PART_ROWS..).zip(bids);
        owners.extend(bids.filter_map(|(row, bid)| match bid {
            FREE => visits.first(row),
            // The lower half of a bid is the position.
            bid => Some(bid as u32),
        }));
    }
    Rows::new(&owners, indices(entries))
}

/// Returns the time at which, with `n` members, about one row in `n` is still free. In each
/// half-life, half of the free rows get their first visit.
fn fill_deadline(entries: &[IndexedMember]) -> u32 {
    let half_life = f32::from_bits(visit_time(ROWS / 2, 1));
    let total: f32 = entries.iter().map(|entry| entry.weight as f32).sum();
    let half_lives = entries.len().max(2).ilog2();
    (half_life * half_lives as f32 / total).to_bits()
}
