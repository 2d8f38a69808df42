//! The message in which a node reports the requests of a group for its adaptive limit.

use weir_base::key_load::{
    DEMAND_COUNTS, DEMAND_REPORTS_MAX, DemandReport, LimitAlert, LimitReport,
};

use crate::FACT_BYTES_MAX;
use crate::wire::{MalformedValue, WireReader};

const NO_CLIENT: u16 = u16::MAX;

const REPORT_BYTES: usize = 19 + 2 * DEMAND_COUNTS * size_of::<u32>();
const _: () = assert!(10 + DEMAND_REPORTS_MAX * REPORT_BYTES < FACT_BYTES_MAX);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DemandMessage {
    /// Identifies the group.
    pub key: u64,
    /// Only its first [`DEMAND_REPORTS_MAX`] flows are sent.
    pub report: LimitReport,
}

impl DemandMessage {
    pub(crate) fn put(&self, to: &mut Vec<u8>) {
        let flows = self.report.flows.iter().take(DEMAND_REPORTS_MAX);
        to.extend(self.report.node.to_be_bytes());
        to.push(match self.report.alert {
            LimitAlert::None => 0,
            LimitAlert::Trouble => 1,
            LimitAlert::Drain => 2,
        });
        to.push(flows.len() as u8);
        for flow in flows {
            to.extend(flow.url.to_be_bytes());
            to.extend(flow.client.unwrap_or(NO_CLIENT).to_be_bytes());
            to.push(flow.is_held.into());
            let counts = [flow.cap, flow.in_flight, flow.backlog].into_iter();
            let counts = counts.chain(flow.new).chain(flow.usual);
            to.extend(counts.flat_map(u32::to_be_bytes));
        }
    }

    pub(crate) fn read(key: u64, from: &mut WireReader<'_>) -> Result<Self, MalformedValue> {
        let node = from.u64()?;
        let alert = match from.u8()? {
            0 => LimitAlert::None,
            1 => LimitAlert::Trouble,
            2 => LimitAlert::Drain,
            _ => return Err(MalformedValue),
        };
        let count = usize::from(from.u8()?);
        if count > DEMAND_REPORTS_MAX {
            return Err(MalformedValue);
        }
        let flows = (0..count).map(|_| read_flow(from));
        let report = LimitReport {
            node,
            alert,
            flows: flows.collect::<Result<_, _>>()?,
        };
        Ok(DemandMessage { key, report })
    }
}

fn read_flow(from: &mut WireReader<'_>) -> Result<DemandReport, MalformedValue> {
    Ok(DemandReport {
        url: from.u32()?,
        client: Some(from.u16()?).filter(|client| *client != NO_CLIENT),
        is_held: from.u8()? != 0,
        cap: from.u32()?,
        in_flight: from.u32()?,
        backlog: from.u32()?,
        new: read_counts(from)?,
        usual: read_counts(from)?,
    })
}

fn read_counts(from: &mut WireReader<'_>) -> Result<[u32; DEMAND_COUNTS], MalformedValue> {
    let mut counts = [0; _];
    for count in &mut counts {
        *count = from.u32()?;
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_alert_is_read_back() {
        let flows = [false, true].map(|is_held| DemandReport {
            is_held,
            ..DemandReport::default()
        });
        for alert in [LimitAlert::None, LimitAlert::Trouble, LimitAlert::Drain] {
            let report = LimitReport {
                node: 2,
                alert,
                flows: flows.into(),
            };
            let message = DemandMessage { key: 1, report };
            let mut bytes = Vec::new();
            message.put(&mut bytes);
            let read = DemandMessage::read(1, &mut WireReader(&bytes));
            assert_eq!(read.ok(), Some(message));
        }
    }
}
