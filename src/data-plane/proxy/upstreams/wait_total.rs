//! The time that a request or a relayed connection has waited, and the main reason for it.

use strum::VariantArray as _;
use weir_base::decision::WaitReason;
use weir_link::carrying::record::RelayRecord;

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

impl From<&RelayRecord> for WaitTotal {
    fn from(record: &RelayRecord) -> WaitTotal {
        let mut reasons = WaitReason::VARIANTS.iter().copied();
        WaitTotal {
            micros: record.queue_micros,
            reason: reasons.find(|reason| reason.name() == record.queue_reason),
        }
    }
}
