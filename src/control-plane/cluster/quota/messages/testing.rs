//! Helpers that only tests need.

use super::*;

impl QuotaMessage {
    /// Returns the messages that releases record, with their names and bytes.
    pub(crate) fn samples() -> [(&'static str, QuotaMessage, Vec<u8>); 2] {
        let round = Round {
            follower: 1,
            number: 2,
        };
        let report = QuotaMessage::Report {
            session: 3,
            sequence: 4,
            round,
            limits: vec![SlotReport {
                key: 5,
                max: 60,
                number: 7,
                held: 8,
                needed: 9,
                is_busy: true,
            }],
        };
        let assignment = QuotaMessage::Assign {
            session: 3,
            round,
            limits: vec![SlotAssignment {
                key: 4,
                number: 5,
                slots: Some(6),
                is_rest_used: true,
            }],
        };
        [("slot-report", report), ("slot-assignment", assignment)].map(|(name, message)| {
            let bytes = message.bytes();
            (name, message, bytes)
        })
    }
}
