//! Formats the heaviest keys of a shard rule, and the moves that even out their load.

use weir_state::{LoadScope, RebalanceProposal, ShardLoad, ShardTop};

use super::table::{Table, in_one_line};
use crate::format;

/// Formats `/v1/shards/NAME/top`.
pub(super) fn top(top: &ShardTop) -> String {
    let heads = ["GROUP", "KEY", "SHARE", "TIME", "REQUESTS", "OPEN", ""];
    let mut table = Table::new(&heads);
    for group in &top.groups {
        let names = [in_one_line(&group.name), "(all keys)".to_owned()];
        table.row(names.into_iter().chain(figures(&group.load)));
        for key in &group.keys {
            let names = [String::new(), in_one_line(&key.key)];
            let placed = key.placed.as_deref().map(|how| match &key.placed_in {
                Some(other) if *other != group.name => in_one_line(&format!("{how} to {other}")),
                _ => in_one_line(how),
            });
            table.row(names.into_iter().chain(figures(&key.load)).chain(placed));
        }
    }
    warnings(&top.attention) + &table.render() + &scope(top.by.noun(), &top.scope)
}

/// Formats `/v1/shards/NAME/rebalance`.
pub(super) fn proposal(proposal: &RebalanceProposal) -> String {
    let mut out = warnings(&proposal.attention);
    if !proposal.moves.is_empty() {
        let mut moves = Table::new(&["KEY", "SHARE", "FROM", "TO"]);
        for next in &proposal.moves {
            let key = in_one_line(&next.key);
            let from = in_one_line(&next.from);
            let to = in_one_line(&next.to);
            moves.row([key, percent(next.share), from, to]);
        }
        out += &(moves.render() + "\n");
    }
    let mut groups = Table::new(&["GROUP", "BEFORE", "AFTER", ""]);
    for group in &proposal.groups {
        let before = format!("{:.2}", group.before);
        let after = format!("{:.2}", group.after);
        let note = group.note.as_deref().map(in_one_line);
        groups.row(
            [in_one_line(&group.name), before, after]
                .into_iter()
                .chain(note),
        );
    }
    out += &groups.render();
    out += "1.00 is a group's share by weight; ";
    out += &scope(proposal.by.noun(), &proposal.scope);
    if proposal.applied {
        out += &format!("applied, epoch {}\n", proposal.epoch);
    } else if proposal.moves.is_empty() {
        out += "no key to move\n";
    } else {
        out += &format!(
            "nothing was changed: --apply plans again and moves the keys; `weir ctl shard map set \
             {} KEY GROUP` moves one\n",
            in_one_line(&proposal.shard)
        );
    }
    out
}

fn figures(load: &ShardLoad) -> [String; 4] {
    [
        percent(load.share),
        format::micros(Some(load.micros as f64)),
        format::count(load.requests as f64),
        format::count(load.connections as f64),
    ]
}

fn percent(share: f64) -> String {
    format!("{:.1} %", 100.0 * share)
}

fn scope(figure: &str, scope: &LoadScope) -> String {
    let LoadScope { seconds, nodes, .. } = scope;
    let plural = if *nodes == 1 { "" } else { "s" };
    let mut out = format!("by {figure}, in the last {seconds} s on {nodes} node{plural}");
    if !scope.missing.is_empty() {
        out += &format!(
            "; no report from {}",
            in_one_line(&scope.missing.join(", "))
        );
    }
    out + "\n"
}

fn warnings(strings: &[String]) -> String {
    let lines = strings
        .iter()
        .map(|text| format!("warning: {}\n", in_one_line(text)));
    lines.collect()
}
