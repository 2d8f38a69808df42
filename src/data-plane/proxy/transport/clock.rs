//! The time of a worker: read once in each iteration of its loop, so that everything that happens
//! in one iteration happens at the same time.

use std::time::{Duration, Instant, UNIX_EPOCH};

use weir_base::cold::unlikely;
use weir_base::time::ticks::TICK_MILLIS;
use weir_runtime::driver::SystemCalls;

/// This many iterations at the start of each second are all measured, so that a few requests are
/// enough for a figure.
const MEASURED_FIRST: u64 = 3 * MEASURED_EVERY;

/// After them, the duration of one in this many iterations is measured. The number is odd, because
/// iterations that receive a request and those that receive its response may alternate.
const MEASURED_EVERY: u64 = 31;

/// The time of the current iteration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LoopTime {
    /// Ticks since the worker started.
    pub(crate) tick: u64,
    /// Microseconds since the worker started.
    pub(crate) micros: u64,
    /// Wall clock at the worker's start.
    pub(crate) unix_base_micros: u64,
}

impl LoopTime {
    pub(crate) fn unix_micros(&self) -> u64 {
        self.unix_base_micros + self.micros
    }

    pub(crate) fn unix_time(&self) -> Duration {
        Duration::from_micros(self.unix_micros())
    }
}

/// The time at which a connection began. One that was carried over may be older than the worker.
#[derive(Clone, Copy)]
pub(crate) struct StartTime(i64);

impl StartTime {
    /// Returns the time `age_micros` before `now`, but not before 1970.
    #[inline]
    pub(crate) fn before(now: LoopTime, age_micros: u64) -> StartTime {
        StartTime(now.micros as i64 - age_micros.min(now.unix_micros()) as i64)
    }

    /// Returns it on the clock of the worker, as 0 if it is earlier.
    #[inline]
    pub(crate) fn micros(self) -> u64 {
        self.micros_after(0)
    }

    /// Returns a time that is this much later in the same way.
    #[inline]
    pub(crate) fn micros_after(self, span_micros: u64) -> u64 {
        span_micros.saturating_add_signed(self.0)
    }

    pub(crate) fn age_micros(self, now_micros: u64) -> u64 {
        now_micros.saturating_add_signed(-self.0)
    }

    /// Returns `now` on a clock on which the connection began at [`StartTime::micros`].
    pub(crate) fn shift(self, now: LoopTime) -> LoopTime {
        let earlier = self.age_micros(0);
        LoopTime {
            micros: now.micros + earlier,
            unix_base_micros: now.unix_base_micros.saturating_sub(earlier),
            ..now
        }
    }
}

impl From<u64> for StartTime {
    #[inline]
    fn from(micros: u64) -> StartTime {
        StartTime(micros as i64)
    }
}

/// The measured duration of an iteration.
#[derive(Clone, Copy)]
pub(crate) struct IterationSample {
    pub(crate) micros: u64,
    /// The number of iterations that it stands for.
    pub(crate) weight: u64,
}

pub(crate) struct Clock {
    pub(crate) now: LoopTime,
    started: Instant,
    /// Iterations since [`Clock::begin_second`].
    iterations: u64,
    date_second: u64,
    date_text: [u8; 29],
}

impl Clock {
    pub(crate) fn new(calls: &impl SystemCalls) -> Clock {
        let mut clock = Clock {
            now: LoopTime::default(),
            started: calls.now(),
            iterations: 0,
            date_second: 0,
            date_text: [b' '; 29],
        };
        clock.follow_wall_clock(calls);
        clock
    }

    /// Begins an iteration.
    pub(crate) fn advance(&mut self, calls: &impl SystemCalls) {
        self.iterations += 1;
        self.now.micros = self.read(calls);
        self.now.tick = self.now.micros / (TICK_MILLIS * 1000);
    }

    /// Returns the time of the current iteration.
    pub(crate) fn instant(&self) -> Instant {
        self.started + Duration::from_micros(self.now.micros)
    }

    /// Returns the time elapsed in the current iteration, if it is measured.
    #[inline]
    pub(crate) fn duration(&self, calls: &impl SystemCalls) -> Option<IterationSample> {
        let is_first = self.iterations <= MEASURED_FIRST;
        let is_measured = is_first | self.iterations.is_multiple_of(MEASURED_EVERY);
        unlikely(is_measured).then(|| IterationSample {
            micros: self.read(calls).saturating_sub(self.now.micros),
            weight: if is_first { 1 } else { MEASURED_EVERY },
        })
    }

    /// Must be called once a second.
    pub(crate) fn begin_second(&mut self, calls: &impl SystemCalls) {
        self.iterations = 0;
        self.follow_wall_clock(calls);
    }

    fn read(&self, calls: &impl SystemCalls) -> u64 {
        let elapsed = calls.now().duration_since(self.started);
        u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX)
    }

    /// Reads the wall clock again, because it may have been set since.
    fn follow_wall_clock(&mut self, calls: &impl SystemCalls) {
        let unix = u64::try_from(calls.unix_time().as_micros()).unwrap_or(0);
        self.now.unix_base_micros = unix.saturating_sub(self.now.micros);
    }

    /// Returns the value of `Date`, formatted once a second.
    pub(crate) fn date(&mut self) -> [u8; 29] {
        let second = self.now.unix_micros() / 1_000_000;
        if unlikely(self.date_second != second) {
            self.date_second = second;
            let text = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
            if let Ok(text) = text.as_bytes().try_into() {
                self.date_text = text;
            }
        }
        self.date_text
    }
}
