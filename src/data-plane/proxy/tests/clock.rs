//! Virtual time: it stands still while the worker runs, and jumps to the next event when it sleeps.

use std::time::{Duration, Instant};

/// The wall clock when a world begins.
const BEGINNING: Duration = Duration::from_secs(1_800_000_000);

pub(super) struct Clock {
    origin: Instant,
    micros: u64,
}

impl Clock {
    pub(super) fn new() -> Clock {
        Clock {
            origin: Instant::now(),
            micros: 0,
        }
    }

    /// Returns the microseconds since the world began.
    pub(super) fn micros(&self) -> u64 {
        self.micros
    }

    pub(super) fn instant(&self) -> Instant {
        self.origin + Duration::from_micros(self.micros)
    }

    pub(super) fn unix_time(&self) -> Duration {
        BEGINNING + Duration::from_micros(self.micros)
    }

    pub(super) fn advance_to(&mut self, micros: u64) {
        self.micros = self.micros.max(micros);
    }
}
