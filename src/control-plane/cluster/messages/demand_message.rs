//! The message in which a node reports the requests of a group under the adaptive limit.

use weir_base::key_load::{DEMAND_REPORTS_MAX, DemandReport, OvertakenReport};

use crate::FACT_BYTES_MAX;
use crate::wire::{MalformedValue, WireReader};

const NO_CLIENT: u16 = u16::MAX;

const REPORT_BYTES: usize = 36;
const _: () = assert!(DEMAND_REPORTS_MAX * REPORT_BYTES < FACT_BYTES_MAX);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DemandMessage {
    /// Identifies the group.
    pub key: u64,
    /// Only the first [`DEMAND_REPORTS_MAX`] are sent.
    pub reports: Vec<DemandReport>,
}

impl DemandMessage {
    pub(crate) fn put(&self, to: &mut Vec<u8>) {
        let reports = self.reports.iter().take(DEMAND_REPORTS_MAX);
        to.push(reports.len() as u8);
        for report in reports {
            let overtaken = report.overtaken;
            to.extend(report.url.to_be_bytes());
            to.extend(report.client.unwrap_or(NO_CLIENT).to_be_bytes());
            let counts = [
                report.usual_micros,
                report.waited,
                report.ended,
                report.work_micros,
                report.certainty_permille,
                overtaken.requests,
            ];
            to.extend(counts.into_iter().flat_map(u32::to_be_bytes));
            let times = [
                overtaken.mean_millis,
                overtaken.rms_millis,
                overtaken.longest_millis,
            ];
            to.extend(times.into_iter().flat_map(u16::to_be_bytes));
        }
    }

    pub(crate) fn read(key: u64, from: &mut WireReader<'_>) -> Result<Self, MalformedValue> {
        let count = usize::from(from.u8()?);
        if count > DEMAND_REPORTS_MAX {
            return Err(MalformedValue);
        }
        let reports = (0..count).map(|_| read_report(from));
        Ok(DemandMessage {
            key,
            reports: reports.collect::<Result<_, _>>()?,
        })
    }
}

fn read_report(from: &mut WireReader<'_>) -> Result<DemandReport, MalformedValue> {
    Ok(DemandReport {
        url: from.u32()?,
        client: Some(from.u16()?).filter(|client| *client != NO_CLIENT),
        usual_micros: from.u32()?,
        waited: from.u32()?,
        ended: from.u32()?,
        work_micros: from.u32()?,
        certainty_permille: from.u32()?,
        overtaken: OvertakenReport {
            requests: from.u32()?,
            mean_millis: from.u16()?,
            rms_millis: from.u16()?,
            longest_millis: from.u16()?,
        },
    })
}
