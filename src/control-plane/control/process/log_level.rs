//! The level of weir's own log, which can be changed while it runs.
//!
//! A process has one subscriber of `tracing`, so this is global, too.

use std::sync::OnceLock;

use parking_lot::Mutex;
use weir_config::LogLevel;

/// Changes the level of the subscriber.
pub type ApplyLevel = Box<dyn Fn(LogLevel) + Send + Sync>;

struct LevelSwitch {
    /// The level, or the filter with which the process has started.
    current: Mutex<String>,
    apply: ApplyLevel,
}

static SWITCH: OnceLock<LevelSwitch> = OnceLock::new();

/// Registers the function that changes the level of the subscriber. Only the first call counts.
pub fn install(current: String, apply: ApplyLevel) {
    let current = Mutex::new(current);
    let _ = SWITCH.set(LevelSwitch { current, apply });
}

/// Returns the level; `None` if weir is a library in a program that has a subscriber of its own.
#[must_use]
pub fn current() -> Option<String> {
    let current = SWITCH.get()?.current.lock();
    Some(current.clone())
}

/// Changes the level, if there is one.
pub fn set(level: LogLevel) {
    if let Some(switch) = SWITCH.get() {
        (switch.apply)(level);
        let mut current = switch.current.lock();
        level.name().clone_into(&mut current);
        tracing::info!("log level set to {}", level.name());
    }
}
