//! The time that a request or a relayed connection has waited, and the main reason for it.

use weir_base::decision::WaitReason;

/// The sum of the waits that have ended.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WaitTotal {
    pub(crate) micros: u64,
    /// That of the last wait which was longer than all before it together.
    pub(crate) reason: Option<WaitReason>,
}

impl WaitTotal {
    pub(crate) fn add(&mut self, micros: u64, reason: WaitReason) {
        if micros > self.micros {
            self.reason = Some(reason);
        }
        self.micros += micros;
    }
}
