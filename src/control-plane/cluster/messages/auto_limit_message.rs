//! Messages about groups with `requests_max = "auto"`.
//!
//! The node that runs the controllers sends assignments ten times a second, and each node responds
//! with a report. Neither is repeated, because the next one replaces it.

use std::time::Duration;

use weir_base::auto_limit::{LimitState, LimitUsage, TimeSamples};

use crate::wire::{MalformedValue, WireReader};

/// Maximum number of groups in one message. Each takes up to 32 bytes.
pub const AUTO_LIMITS_MAX: usize = 36;

/// Stands for a number that is absent.
const NONE: u32 = u32::MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AutoLimitMessage {
    Assign(Vec<LimitAssignment>),
    Report(Vec<LimitReport>),
}

/// The state of a controller, and the receiver's part of its limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitAssignment {
    /// Identifies the group.
    pub key: u64,
    pub state: LimitState,
    pub part: Option<u32>,
}

/// The sender's observations of one group since its previous report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitReport {
    /// Identifies the group.
    pub key: u64,
    pub usage: LimitUsage,
}

impl AutoLimitMessage {
    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut to = Vec::new();
        match self {
            AutoLimitMessage::Assign(assignments) => {
                to.push(0);
                for LimitAssignment { key, state, part } in assignments {
                    to.extend_from_slice(&key.to_be_bytes());
                    let base = state.base.map(encode_micros);
                    let confirmed_base = state.confirmed_base.map(encode_micros);
                    for number in [state.limit, base, confirmed_base, *part] {
                        to.extend_from_slice(&number.unwrap_or(NONE).to_be_bytes());
                    }
                }
            }
            AutoLimitMessage::Report(reports) => {
                to.push(1);
                for LimitReport { key, usage } in reports {
                    to.extend_from_slice(&key.to_be_bytes());
                    to.extend_from_slice(&usage.in_flight.to_be_bytes());
                    to.extend_from_slice(&usage.waiting.to_be_bytes());
                    to.extend_from_slice(&usage.responded.to_bits().to_be_bytes());
                    to.extend_from_slice(&usage.abandoned.to_bits().to_be_bytes());
                }
            }
        }
        to
    }

    pub(crate) fn read(from: &mut WireReader<'_>) -> Result<AutoLimitMessage, MalformedValue> {
        match from.u8()? {
            0 => from
                .list(AUTO_LIMITS_MAX, read_assignment)
                .map(AutoLimitMessage::Assign),
            1 => from
                .list(AUTO_LIMITS_MAX, read_report)
                .map(AutoLimitMessage::Report),
            _ => Err(MalformedValue),
        }
    }
}

fn read_assignment(from: &mut WireReader<'_>) -> Result<LimitAssignment, MalformedValue> {
    Ok(LimitAssignment {
        key: from.u64()?,
        state: LimitState {
            limit: read_optional(from)?,
            base: read_optional(from)?.map(decode_micros),
            confirmed_base: read_optional(from)?.map(decode_micros),
        },
        part: read_optional(from)?,
    })
}

fn read_report(from: &mut WireReader<'_>) -> Result<LimitReport, MalformedValue> {
    Ok(LimitReport {
        key: from.u64()?,
        usage: LimitUsage {
            in_flight: from.u32()?,
            waiting: from.u32()?,
            responded: TimeSamples::from_bits(from.u64()?),
            abandoned: TimeSamples::from_bits(from.u64()?),
        },
    })
}

fn read_optional(from: &mut WireReader<'_>) -> Result<Option<u32>, MalformedValue> {
    Ok(Some(from.u32()?).filter(|number| *number != NONE))
}

fn encode_micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(NONE)
}

fn decode_micros(micros: u32) -> Duration {
    Duration::from_micros(micros.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_messages_fit_a_datagram_and_decode_unless_they_are_cut() {
        let assignment = LimitAssignment {
            key: 7,
            state: LimitState {
                limit: Some(60),
                base: Some(Duration::from_millis(40)),
                confirmed_base: None,
            },
            part: Some(0),
        };
        let report = LimitReport {
            key: 7,
            usage: LimitUsage {
                in_flight: 1,
                waiting: 2,
                responded: TimeSamples::from_micros(30_000),
                abandoned: TimeSamples::from_micros(400_000),
            },
        };
        for message in [
            AutoLimitMessage::Assign(vec![assignment; AUTO_LIMITS_MAX]),
            AutoLimitMessage::Report(vec![report; AUTO_LIMITS_MAX]),
        ] {
            let bytes = message.bytes();
            assert!(bytes.len() <= crate::FACT_BYTES_MAX);
            assert_eq!(AutoLimitMessage::read(&mut WireReader(&bytes)), Ok(message));
            let cut = &bytes[..bytes.len() - 1];
            assert!(AutoLimitMessage::read(&mut WireReader(cut)).is_err());
        }
    }
}
