//! Formats the history of changes.

use std::time::Duration;

use weir_base::time::date::time_text;
use weir_state::{ObjectChange, RecentChange, RecentChanges};

use super::table::in_one_line;

/// Formats `/v1/changes`, the newest change first.
pub(super) fn list(changes: &RecentChanges) -> String {
    let mut out = gap(changes.unrecorded);
    for change in &changes.items {
        out.push_str(&format!("{}\n", headline(change)));
        out.extend(change.objects.iter().map(object));
        if change.left_out > 0 {
            out.push_str(&format!("  and {} more\n", change.left_out));
        }
        out.push_str(&gap(change.unrecorded));
    }
    if out.is_empty() {
        out.push_str("no changes\n");
    }
    out
}

/// Formats the epoch, time, author and node of a change.
pub(super) fn headline(change: &RecentChange) -> String {
    let time = time_text(Duration::from_secs(change.at_ms / 1000));
    let mut parts = vec![format!(
        "epoch {}, {time}, {} on {}",
        change.id, change.author, change.node
    )];
    if let Some(event) = change.trial.as_deref() {
        let word = if change.objects.is_empty() {
            "reverted"
        } else {
            event
        };
        parts.push(format!("trial {word}"));
    }
    parts.extend(change.undoes.as_ref().map(|id| format!("undoes {id}")));
    parts.extend(
        change
            .undone_by
            .as_ref()
            .map(|id| format!("undone by {id}")),
    );
    in_one_line(&parts.join(", "))
}

/// Formats an object, and below it a line for each value.
pub(super) fn object(change: &ObjectChange) -> String {
    let mut out = format!("  {} {}\n", change.change, in_one_line(&change.path));
    for line in change.value_lines(usize::MAX) {
        out.push_str(&format!("    {}\n", in_one_line(&line)));
    }
    out
}

fn gap(epochs: u64) -> String {
    match epochs {
        0 => String::new(),
        1 => "(1 epoch without a record)\n".to_owned(),
        _ => format!("({epochs} epochs without a record)\n"),
    }
}
