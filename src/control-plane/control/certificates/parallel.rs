//! Shares work among several threads.

use std::num::NonZero;
use std::panic::resume_unwind;
use std::thread;

/// Minimum number of items for each thread. Fewer do not justify one, as parsing a certificate
/// takes only 0.1 to 0.3 ms.
const ITEMS_PER_THREAD: usize = 16;

/// Maximum number of threads.
const THREADS_MAX: usize = 16;

/// Returns the results of `work` for all items, in their order. The threads have the priority of
/// the calling one.
pub(super) fn map<I: Sync, R: Send>(items: &[I], work: impl Fn(&I) -> R + Sync) -> Vec<R> {
    let threads = thread::available_parallelism()
        .map_or(1, NonZero::get)
        .min(THREADS_MAX)
        .min(items.len() / ITEMS_PER_THREAD);
    if threads <= 1 {
        return items.iter().map(work).collect();
    }
    let work = &work;
    thread::scope(|scope| {
        let parts: Vec<_> = items
            .chunks(items.len().div_ceil(threads))
            .map(|part| scope.spawn(move || part.iter().map(work).collect::<Vec<R>>()))
            .collect();
        let results = parts.into_iter().map(|part| part.join());
        results
            .flat_map(|result| result.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_in_the_order_of_the_items() {
        for count in [0, 1, 2 * ITEMS_PER_THREAD, 1001] {
            let items: Vec<usize> = (0..count).collect();
            let doubled: Vec<usize> = items.iter().map(|item| 2 * item).collect();
            assert_eq!(map(&items, |item| 2 * item), doubled);
        }
    }
}
