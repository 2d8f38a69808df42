//! Formats the nodes of a cluster.

use weir_state::{Member, MissingNode};

use super::or_dash;
use super::table::{Table, in_one_line};

pub(super) fn member_table(members: &[Member]) -> String {
    let heads = [
        "NODE",
        "STATUS",
        "SINCE",
        "ADDRESS",
        "VERSION",
        "EPOCH",
        "ADOPTED",
        "HASH",
        "OPEN",
        "IN FLIGHT",
    ];
    let mut table = Table::new(&heads);
    for member in members {
        let reported = member.reported.as_ref();
        table.row([
            in_one_line(&member.node) + if member.this { " *" } else { "" },
            in_one_line(&member.standing),
            or_dash(member.since_ms.map(|since| format!("{} s", since / 1000))),
            or_dash(member.address.as_deref()),
            or_dash(member.version.as_deref()),
            or_dash(reported.map(|report| report.epoch)),
            or_dash(reported.map(|report| report.adopted)),
            or_dash(reported.map(|report| &report.hash)),
            or_dash(reported.map(|report| report.connections)),
            or_dash(reported.map(|report| report.in_flight)),
        ]);
    }
    let note = if members
        .iter()
        .any(|member| member.this && member.address.is_none())
    {
        "no other nodes: the configuration file of this node has no [cluster] section\n"
    } else {
        ""
    };
    table.render() + note
}

/// Formats a line about a node that did not respond in time.
pub(super) fn missing(missing: &MissingNode) -> String {
    let node = in_one_line(&missing.node);
    let standing = in_one_line(&missing.standing);
    let what = if missing.differs {
        "has different content for that revision".to_owned()
    } else if let Some(epoch) = missing.epoch {
        format!("is at epoch {epoch}")
    } else {
        "has not reported its epoch".to_owned()
    };
    format!("  {node}, {standing}, {what}\n")
}
