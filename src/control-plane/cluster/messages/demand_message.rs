//! The message in which a node reports the requests of a group for flood control.

use weir_base::key_load::{
    DEMAND_COUNTS, DEMAND_REPORTS_MAX, DemandReport, FloodAlert, FloodVerdict,
};

use crate::FACT_BYTES_MAX;
use crate::wire::{MalformedValue, WireReader};

const NO_CLIENT: u16 = u16::MAX;

const REPORT_BYTES: usize = 7 + 2 * DEMAND_COUNTS * size_of::<u32>();
const _: () = assert!(DEMAND_REPORTS_MAX * REPORT_BYTES < FACT_BYTES_MAX);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DemandMessage {
    /// Identifies the group.
    pub key: u64,
    pub alert: FloodAlert,
    /// Only the first [`DEMAND_REPORTS_MAX`] are sent.
    pub reports: Vec<DemandReport>,
}

impl DemandMessage {
    pub(crate) fn put(&self, to: &mut Vec<u8>) {
        let reports = self.reports.iter().take(DEMAND_REPORTS_MAX);
        to.push(match self.alert {
            FloodAlert::None => 0,
            FloodAlert::Trouble => 1,
            FloodAlert::Isolation => 2,
            FloodAlert::Draining => 3,
        });
        to.push(reports.len() as u8);
        for report in reports {
            to.extend(report.url.to_be_bytes());
            to.extend(report.client.unwrap_or(NO_CLIENT).to_be_bytes());
            to.push(match report.verdict {
                None => 0,
                Some(FloodVerdict::Flood) => 1,
                Some(FloodVerdict::Victim) => 2,
            });
            let counts = report.actual.into_iter().chain(report.usual);
            to.extend(counts.flat_map(u32::to_be_bytes));
        }
    }

    pub(crate) fn read(key: u64, from: &mut WireReader<'_>) -> Result<Self, MalformedValue> {
        let alert = match from.u8()? {
            0 => FloodAlert::None,
            1 => FloodAlert::Trouble,
            2 => FloodAlert::Isolation,
            3 => FloodAlert::Draining,
            _ => return Err(MalformedValue),
        };
        let count = usize::from(from.u8()?);
        if count > DEMAND_REPORTS_MAX {
            return Err(MalformedValue);
        }
        let reports = (0..count).map(|_| read_report(from));
        Ok(DemandMessage {
            key,
            alert,
            reports: reports.collect::<Result<_, _>>()?,
        })
    }
}

fn read_report(from: &mut WireReader<'_>) -> Result<DemandReport, MalformedValue> {
    Ok(DemandReport {
        url: from.u32()?,
        client: Some(from.u16()?).filter(|client| *client != NO_CLIENT),
        verdict: read_verdict(from)?,
        actual: read_counts(from)?,
        usual: read_counts(from)?,
    })
}

fn read_verdict(from: &mut WireReader<'_>) -> Result<Option<FloodVerdict>, MalformedValue> {
    match from.u8()? {
        0 => Ok(None),
        1 => Ok(Some(FloodVerdict::Flood)),
        2 => Ok(Some(FloodVerdict::Victim)),
        _ => Err(MalformedValue),
    }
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
    fn every_alert_and_verdict_is_read_back() {
        use FloodAlert::{Draining, Isolation, Trouble};
        let verdicts = [None, Some(FloodVerdict::Flood), Some(FloodVerdict::Victim)];
        let reports = verdicts.map(|verdict| DemandReport {
            verdict,
            ..DemandReport::default()
        });
        for alert in [FloodAlert::None, Trouble, Isolation, Draining] {
            let message = DemandMessage {
                key: 1,
                alert,
                reports: reports.into(),
            };
            let mut bytes = Vec::new();
            message.put(&mut bytes);
            let read = DemandMessage::read(1, &mut WireReader(&bytes));
            assert_eq!(read.ok(), Some(message));
        }
    }
}
