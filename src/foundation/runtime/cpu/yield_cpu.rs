//! Pauses long work of the control thread, so that workers on the same CPU can run.
//!
//! Changing a table of a thousand backends is a millisecond of work, and on a busy machine it
//! shares a CPU with a worker. A nice value does not protect the worker: when a thread wakes up,
//! Linux runs it at once only if it has not used more than its share of the CPU. A busy worker
//! always has, and therefore waits for the next tick, 4 ms on many kernels. A sleep, however short,
//! always lets the worker run, so long work is done in small steps. Short work is not slowed,
//! because only time on a CPU counts.

use std::cell::Cell;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// CPU time between two pauses. It is a sixteenth of the response time of a busy worker with 64
/// connections, so the requests that it delays are not among the slowest.
const AT_A_TIME: Duration = Duration::from_micros(50);

/// The same while work queues up. A pause takes longer than [`AT_A_TIME`], so with that the control
/// thread would fall behind at 800 changes a second.
const WITH_BACKLOG: Duration = Duration::from_micros(200);

/// Maximum ratio of a pause to the work after it: after a long pause, the thread works for at least
/// a sixteenth of that time. A worker that never sleeps gives the CPU back only at the next tick,
/// so without this limit a change of ten thousand backends would take a second.
const PAUSE_TO_WORK_MAX: u32 = 16;

/// Number of items between two reads of the clock.
const ITEMS_AT_A_TIME: usize = 64;

/// Number of bytes between two reads of the clock: JSON of about forty backends, written in 10 us.
const BYTES_AT_A_TIME: usize = 4096;

/// The shortest sleep; the kernel extends it to 50 us and more.
const SHORTEST: Duration = Duration::from_nanos(1);

thread_local! {
    static REST: Cell<LastPause> = const { Cell::new(LastPause::NEVER) };
    static SLICE: Cell<Duration> = const { Cell::new(AT_A_TIME) };
}

/// The last pause of a thread.
#[derive(Clone, Copy)]
struct LastPause {
    /// CPU time of the thread before the pause.
    worked: Duration,
    /// Duration of the pause, including the wait for a CPU.
    lasted: Duration,
}

impl LastPause {
    const NEVER: LastPause = LastPause {
        worked: Duration::ZERO,
        lasted: Duration::ZERO,
    };

    /// Reports whether the next pause is due for a thread that has used this much CPU time.
    fn is_over(self, worked: Duration) -> bool {
        worked.saturating_sub(self.worked) >= SLICE.get().max(self.lasted / PAUSE_TO_WORK_MAX)
    }
}

/// Sleeps for the shortest possible time if this thread has worked for long enough. Call it between
/// steps of long work; a call that does not sleep costs one system call that reads a clock.
pub fn yield_to_workers() {
    let worked = worked();
    if REST.get().is_over(worked) {
        let began = Instant::now();
        thread::sleep(SHORTEST);
        let lasted = began.elapsed();
        REST.set(LastPause { worked, lasted });
    }
}

/// Makes this thread pause less often while further work waits for it.
pub fn set_backlog(has_backlog: bool) {
    SLICE.set(if has_backlog { WITH_BACKLOG } else { AT_A_TIME });
}

/// Returns the same items, with a [`yield_to_workers`] now and then.
pub fn yielding<T>(items: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    items.enumerate().map(|(position, item)| {
        if position.is_multiple_of(ITEMS_AT_A_TIME) {
            yield_to_workers();
        }
        item
    })
}

/// A buffer that calls [`yield_to_workers`] now and then while it is written.
#[derive(Debug, Default)]
pub struct YieldingWriter {
    text: Vec<u8>,
    breathed_at: usize,
}

impl YieldingWriter {
    /// Returns the whole text.
    pub fn into_text(self) -> Vec<u8> {
        self.text
    }
}

impl io::Write for YieldingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.text.extend_from_slice(bytes);
        if self.text.len() - self.breathed_at >= BYTES_AT_A_TIME {
            self.breathed_at = self.text.len();
            yield_to_workers();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn worked() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how often the thread gave up its CPU, including sleeps.
    fn sleeps() -> u64 {
        let status = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        let count = status
            .lines()
            .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        count.unwrap().trim().parse().unwrap()
    }

    fn work(time: Duration) {
        let end = worked() + time;
        while worked() < end {
            std::hint::spin_loop();
        }
    }

    /// Reports whether the thread has paused since the last call, and makes the next pause due.
    fn has_paused() -> bool {
        !REST.replace(LastPause::NEVER).lasted.is_zero()
    }

    #[test]
    fn long_work_is_interrupted_by_sleeps() {
        let before = sleeps();
        for _ in 0..10 {
            work(AT_A_TIME);
            yield_to_workers();
            assert!(has_paused());
        }
        // The kernel does not count a sleep whose timer has expired before the thread has left its
        // CPU, which happens on a busy machine.
        assert!(sleeps() > before);
    }

    #[test]
    fn long_iteration_is_interrupted_and_complete() {
        work(AT_A_TIME);
        let items = 0..100 * ITEMS_AT_A_TIME;
        let mut pauses = 0;
        let counted = yielding(items.clone()).inspect(|_| pauses += usize::from(has_paused()));
        assert!(counted.eq(items));
        assert_eq!(pauses, 100);
    }

    #[test]
    fn long_write_is_interrupted_and_complete() {
        work(AT_A_TIME);
        let mut text = YieldingWriter::default();
        for number in 0..100 {
            io::Write::write_all(&mut text, &[b'x'; BYTES_AT_A_TIME / 2]).unwrap();
            assert_eq!(has_paused(), number % 2 == 1);
        }
        assert_eq!(text.into_text(), vec![b'x'; 50 * BYTES_AT_A_TIME]);
    }

    #[test]
    fn work_lasts_longer_only_while_there_is_a_backlog() {
        set_backlog(true);
        assert!(!LastPause::NEVER.is_over(AT_A_TIME));
        assert!(LastPause::NEVER.is_over(WITH_BACKLOG));
        set_backlog(false);
        assert!(LastPause::NEVER.is_over(AT_A_TIME));
    }

    #[test]
    fn work_after_a_long_pause_may_last_longer() {
        let micros = Duration::from_micros;
        let rest = |lasted| LastPause {
            worked: micros(1_000),
            lasted: micros(lasted),
        };
        for lasted in [0, 60, 800] {
            assert!(!rest(lasted).is_over(micros(1_049)), "{lasted}");
            assert!(rest(lasted).is_over(micros(1_050)), "{lasted}");
        }
        assert!(!rest(4_000).is_over(micros(1_249)));
        assert!(rest(4_000).is_over(micros(1_250)));
    }
}
