//! Dates, deadlines and time windows. Callers pass in the current time.

pub mod closing_window;
pub mod date;
pub mod sliding_counter;
pub mod throttle;
pub mod ticks;
pub mod timer_wheel;
