//! Messages between nodes about quotas.

#[cfg(test)]
mod testing;

use super::super::wire::{MalformedValue, WireReader};

/// Maximum number of limits in one message. Each takes up to 25 bytes, which leaves room for the
/// rest of the datagram.
pub(super) const LIMITS_MAX: usize = 40;

/// The maximum in the report of a node that does not know the limit.
pub(super) const UNKNOWN: u32 = u32::MAX;

/// The number of slots in an assignment that only asks for a report.
const REPORT_ONLY: u32 = u32::MAX;

/// A node's report on one limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotReport {
    /// Identifies the limit.
    pub(super) key: u64,
    /// The limit as the node knows it, or [`UNKNOWN`].
    pub(super) max: u32,
    /// Number of the last assignment that the node has applied.
    pub(super) number: u32,
    /// Slots that the node holds: those that it may use, or those in use if these are more.
    pub(super) held: u32,
    /// Slots that the node needs.
    pub(super) needed: u32,
    /// True if the node uses all of its slots at this moment.
    pub(super) is_busy: bool,
}

impl SlotReport {
    /// Returns the report of a node that does not know the limit, or no longer knows it.
    pub(super) fn unknown(key: u64, number: u32) -> SlotReport {
        SlotReport {
            key,
            max: UNKNOWN,
            number,
            held: 0,
            needed: 0,
            is_busy: false,
        }
    }

    /// Returns the report of a node that now holds its slots of the limit under another key.
    /// Release 0.10 reads it as that of an unknown limit.
    pub(super) fn renamed(key: u64, number: u32) -> SlotReport {
        SlotReport {
            is_busy: true,
            ..SlotReport::unknown(key, number)
        }
    }

    pub(super) fn is_renamed(self) -> bool {
        self.max == UNKNOWN && self.is_busy
    }
}

/// The slots of one limit that a node may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotAssignment {
    /// Identifies the limit.
    pub(super) key: u64,
    /// Numbers the assignments of this limit to this node.
    pub(super) number: u32,
    /// `None` asks for a report and changes nothing.
    pub(super) slots: Option<u32>,
    /// True if the node needs more slots, and the other nodes use all the rest.
    pub(super) is_rest_used: bool,
}

/// A round, as it is sent to one follower. The default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// The number under which the assigning node tracks the follower. It is fixed for a session: an
    /// assigning node that starts over does not know which assignments are still in flight, or
    /// which reports they have made stale.
    pub(super) follower: u64,
    pub(super) number: u64,
}

impl Round {
    /// Reports whether this is a round of another account than `follower`.
    pub(super) fn is_foreign_to(self, follower: u64) -> bool {
        self != Round::default() && self.follower != follower
    }

    fn read(from: &mut WireReader<'_>) -> Result<Round, MalformedValue> {
        Ok(Round {
            follower: from.u64()?,
            number: from.u64()?,
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaMessage {
    /// From a node to the one that assigns the slots.
    Report {
        /// The number of the session. A session begins when the node turns to another assigning
        /// node.
        session: u64,
        /// Numbers the reports of the node.
        sequence: u64,
        /// The newest round that the node has heard of in this session.
        round: Round,
        limits: Vec<SlotReport>,
    },
    /// From the node that assigns the slots.
    Assign {
        /// The session of the receiver.
        session: u64,
        /// The round that the receiver is to confirm.
        round: Round,
        limits: Vec<SlotAssignment>,
    },
}

impl QuotaMessage {
    pub(super) fn bytes(&self) -> Vec<u8> {
        let mut to = Vec::new();
        match self {
            QuotaMessage::Report {
                session,
                sequence,
                round,
                limits,
            } => {
                to.push(0);
                for number in [session, sequence, &round.follower, &round.number] {
                    to.extend_from_slice(&number.to_be_bytes());
                }
                for limit in limits {
                    to.extend_from_slice(&limit.key.to_be_bytes());
                    for number in [limit.max, limit.number, limit.held, limit.needed] {
                        to.extend_from_slice(&number.to_be_bytes());
                    }
                    to.push(limit.is_busy.into());
                }
            }
            QuotaMessage::Assign {
                session,
                round,
                limits,
            } => {
                to.push(1);
                for number in [session, &round.follower, &round.number] {
                    to.extend_from_slice(&number.to_be_bytes());
                }
                for limit in limits {
                    to.extend_from_slice(&limit.key.to_be_bytes());
                    for number in [limit.number, limit.slots.unwrap_or(REPORT_ONLY)] {
                        to.extend_from_slice(&number.to_be_bytes());
                    }
                    to.push(limit.is_rest_used.into());
                }
            }
        }
        to
    }

    pub(in super::super) fn read(
        from: &mut WireReader<'_>,
    ) -> Result<QuotaMessage, MalformedValue> {
        match from.u8()? {
            0 => Ok(QuotaMessage::Report {
                session: from.u64()?,
                sequence: from.u64()?,
                round: Round::read(from)?,
                limits: from.list(LIMITS_MAX, |from| {
                    Ok(SlotReport {
                        key: from.u64()?,
                        max: from.u32()?,
                        number: from.u32()?,
                        held: from.u32()?,
                        needed: from.u32()?,
                        is_busy: from.u8()? != 0,
                    })
                })?,
            }),
            1 => Ok(QuotaMessage::Assign {
                session: from.u64()?,
                round: Round::read(from)?,
                limits: from.list(LIMITS_MAX, |from| {
                    Ok(SlotAssignment {
                        key: from.u64()?,
                        number: from.u32()?,
                        slots: Some(from.u32()?).filter(|slots| *slots != REPORT_ONLY),
                        is_rest_used: from.u8()? != 0,
                    })
                })?,
            }),
            _ => Err(MalformedValue),
        }
    }
}
