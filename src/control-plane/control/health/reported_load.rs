//! Converts the load that a backend reports to the form that nodes exchange.

use weir_cluster::ReportedStats;
use weir_health::load_report::LoadReport;

/// Converts a report to the few bytes that nodes exchange and keep a history of; `None` if it is
/// empty. Memory is a share up to 1, and a number of bytes above.
pub(super) fn compact(report: LoadReport) -> Option<ReportedStats> {
    let memory_share = report.memory.filter(|memory| *memory <= 1.0);
    let memory_bytes = report.memory.filter(|memory| *memory > 1.0);
    (report != LoadReport::default()).then(|| ReportedStats {
        active: report.active.map(count),
        capacity: report.capacity.map(count),
        cpu_percent: report.cpu.map(percent),
        memory_percent: memory_share.map(percent),
        memory_mib: memory_bytes.map(|bytes| count(bytes / f64::from(1 << 20))),
    })
}

fn count(count: f64) -> u16 {
    count.clamp(0.0, 65_534.0) as u16
}

fn percent(share: f64) -> u8 {
    (share * 100.0).clamp(0.0, 254.0) as u8
}
