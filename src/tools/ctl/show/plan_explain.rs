//! Formats a plan, and the explanation of a request.

use std::collections::BTreeMap;
use std::time::Duration;

use weir_config::duration_text;
use weir_state::{
    Choice, EndedConnections, Explanation, Handover, LocalResponse, MovedKeys, ObjectChangeKind,
    Plan, ShardPlan, ShardStep, Share, Target,
};

use super::status::panic_line;
use super::table::{Table, in_one_line};
use super::{history, or_dash};

/// Formats `/v1/plan`.
pub(super) fn plan(plan: &Plan) -> String {
    let mut out = heading(plan);
    out.extend(plan.changes.iter().map(history::object));
    if plan.changes.is_empty() {
        out.push_str("  no changes\n");
    }
    if !plan.kept.is_empty() {
        out.push_str(&format!(
            "  stays, although the file does not have it (--prune removes it): {}\n",
            in_one_line(&plan.kept.join(", "))
        ));
    }
    out.push_str(&listeners(plan));
    for route in &plan.routes {
        let name = match &route.route {
            Some(route) => format!("route {}", in_one_line(route)),
            None => "unmatched requests".to_owned(),
        };
        let owner = in_one_line(&route.owner);
        let before = target(route.before.as_ref());
        let after = target(route.after.as_ref());
        out.push_str(&format!("  {owner}, {name}: {before} -> {after}\n"));
    }
    out.extend(plan.shards.iter().map(shard_rule));
    for group in &plan.groups {
        let policy = match (&group.policy.before, &group.policy.after) {
            // The list of changes says that it is removed.
            (_, None) => continue,
            (Some(before), Some(after)) if before != after => format!("{before} -> {after}"),
            (_, Some(after)) => after.to_string(),
        };
        let name = required(&group.name, &group.require);
        out.push_str(&format!("\ngroup {name}, {policy}"));
        out.push_str(&moved(group.moved));
        let mut backends = group.backends.clone();
        if group.policy.before.is_none() {
            backends.retain(|share| share.name.is_some() || share.after > 0.0);
        }
        out.push_str(&shares("BACKEND", &backends, "no backend"));
    }
    out + &problems(plan)
}

fn heading(plan: &Plan) -> String {
    let undo = plan
        .undoes
        .as_ref()
        .map(|change| format!("undo of {}\n", history::headline(change)));
    format!(
        "{}changes to epoch {}:\n",
        undo.unwrap_or_default(),
        plan.epoch
    )
}

/// Formats `/v1/plan` with the number of changes instead of a list.
pub(super) fn summary(plan: &Plan) -> String {
    let mut kinds: BTreeMap<&str, ChangeCounts> = BTreeMap::new();
    for change in &plan.changes {
        let words: Vec<&str> = change.path.splitn(4, '/').collect();
        let counts = kinds.entry(words.get(2).unwrap_or(&words[0])).or_default();
        match change.change {
            ObjectChangeKind::Added => counts.added += 1,
            ObjectChangeKind::Removed => counts.removed += 1,
            _ => counts.changed += 1,
        }
    }
    let mut out = heading(plan);
    for (kind, counts) in kinds {
        let added = with_commas(counts.added);
        let changed = with_commas(counts.changed);
        let removed = with_commas(counts.removed);
        let kind = in_one_line(kind);
        out.push_str(&format!("  {added} {kind} added, {changed} changed"));
        if counts.removed > 0 {
            out.push_str(&format!(", {removed} removed"));
        }
        out.push('\n');
    }
    if !plan.kept.is_empty() {
        let kept = with_commas(plan.kept.len());
        out.push_str(&format!(
            "  {kept} stay, although the file does not have them (--prune removes them)\n"
        ));
    }
    out.push_str(&listeners(plan));
    let rules = plan
        .shards
        .iter()
        .filter(|rule| rule.moved != Some(0.0) || !rule.moves.is_empty());
    out.extend(rules.map(shard_rule));
    out.push_str(&problems(plan));
    out + "--verbose lists all changes, and the traffic that moves\n"
}

/// The number of objects of one kind that change.
#[derive(Default)]
struct ChangeCounts {
    added: usize,
    changed: usize,
    removed: usize,
}

/// Formats a number with a comma after each thousand.
fn with_commas(number: usize) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

fn listeners(plan: &Plan) -> String {
    let opens = plan.opens.iter().map(|name| ("opens", name));
    let closes = plan.closes.iter().map(|name| ("closes", name));
    opens
        .chain(closes)
        .map(|(verb, name)| format!("  {verb} listener {}\n", in_one_line(name)))
        .collect()
}

/// Formats what an operator should know before the change is made.
fn problems(plan: &Plan) -> String {
    let mut out: String = plan.connections.iter().map(ended).collect();
    for unserved in &plan.unserved {
        out.push_str(&format!(
            "\nWARNING: {}\n",
            in_one_line(&unserved.to_string())
        ));
    }
    for name in &plan.unknown_names {
        out.push_str(&format!("\nnot yet resolved: {}\n", in_one_line(name)));
    }
    for warning in &plan.warnings {
        out.push_str(&format!("\nwarning: {}\n", in_one_line(warning)));
    }
    out
}

fn ended(ended: &EndedConnections) -> String {
    let name = in_one_line(&ended.name);
    let cause = match &*ended.cause {
        "removed" => format!("backends of group {name} are removed"),
        "drain" => format!("backends of group {name} are drained"),
        "on_move" => format!("keys of shard rule {name} move"),
        _ => format!("group {name} is rebalanced"),
    };
    let from = duration_text(&Duration::from_secs(ended.from_ms.div_ceil(1000)));
    let until = duration_text(&Duration::from_secs(ended.until_ms.div_ceil(1000)));
    let time = if ended.from_ms == ended.until_ms {
        format!("after {until}")
    } else if ended.from_ms == 0 {
        format!("within {until}")
    } else {
        format!("after {from} to {until}")
    };
    let count = with_commas(usize::try_from(ended.count).unwrap_or(usize::MAX));
    let plural = if ended.count == 1 { "" } else { "s" };
    format!("\nends {count} long connection{plural} on this node {time}: {cause}\n")
}

fn target(target: Option<&Target>) -> String {
    match target {
        None => "no target".to_owned(),
        Some(Target::Local { .. }) => "a response from weir".to_owned(),
        Some(Target::Shard { shard }) => format!("shard rule {}", in_one_line(shard)),
        Some(Target::Group { group, require }) => format!("group {}", required(group, require)),
    }
}

/// Formats a group with the labels that are required of its backends.
fn required(group: &str, labels: &[String]) -> String {
    let group = in_one_line(group);
    if labels.is_empty() {
        group
    } else {
        format!("{group} ({} required)", in_one_line(&labels.join(", ")))
    }
}

fn shard_rule(shard: &ShardPlan) -> String {
    let method = match shard.keys {
        Some(keys) => format!("{keys} keys sampled"),
        None => format!("exact, by {}", shard.method),
    };
    let mut out = format!("\nshard rule {}, {method}", in_one_line(&shard.name));
    out.push_str(&moved(shard.moved));
    if shard.key_changes {
        out.push_str("  the key is taken from another place: any request may move\n");
    }
    let handover = shard.handover.as_ref();
    if let Some(window) = handover.and_then(|handover| handover.window.as_ref()) {
        out.push_str(&format!(
            "  previous owners stay second choice for {window}\n"
        ));
    }
    out.push_str(&shares("GROUP", &shard.groups, "rejected"));
    out.push_str(&moves(&shard.moves));
    out
}

pub(super) fn moves(moves: &[MovedKeys]) -> String {
    let lines = moves.iter().map(|moved| {
        let before = in_one_line(moved.before.as_deref().unwrap_or("rejected"));
        let after = in_one_line(moved.after.as_deref().unwrap_or("rejected"));
        format!("  {}: {before} -> {after}\n", in_one_line(&moved.keys))
    });
    lines.collect()
}

fn moved(share: Option<f64>) -> String {
    match share {
        Some(share) => format!(": {} of the keys move\n", percent(share)),
        None => "\n".to_owned(),
    }
}

fn shares(head: &str, shares: &[Share], unnamed: &str) -> String {
    let mut table = Table::new(&[head, "BEFORE", "AFTER"]);
    for share in shares {
        let name = share
            .name
            .as_deref()
            .map_or(unnamed.to_owned(), in_one_line);
        table.row([name, percent(share.before), percent(share.after)]);
    }
    table.render()
}

fn percent(share: f64) -> String {
    format!("{:.2} %", share * 100.0)
}

/// Formats `/v1/shards/NAME/handover`.
pub(super) fn handover(handover: &Handover) -> String {
    let state = if handover.open {
        "the previous owner is second choice until"
    } else {
        "the handover ended at"
    };
    let mut out = format!(
        "shard rule {}: {state} {}\n\
         requests for moved keys: {}, sent to the previous owner: {}\n",
        in_one_line(&handover.shard),
        handover.until,
        handover.requests_moved,
        handover.requests_to_previous
    );
    out.push_str(&shares("GROUP", &handover.groups, "rejected"));
    out.push_str(&moves(&handover.moves));
    out
}

/// Formats `/v1/explain`.
pub(super) fn explain(explanation: &Explanation) -> String {
    let mut out = format!(
        "epoch {}\nlistener {}",
        explanation.epoch,
        in_one_line(&explanation.listener)
    );
    if let Some(site) = &explanation.site {
        out.push_str(&format!(", site {}", in_one_line(site)));
    }
    if let Some(route) = &explanation.route {
        out.push_str(&format!(", route {}", in_one_line(route)));
    }
    out.push('\n');
    for place in &explanation.depends_on_client {
        let place = in_one_line(place);
        out.push_str(&format!(
            "{place} admits only some clients: try --client ADDRESS\n"
        ));
    }
    for limit in &explanation.rate_limits {
        out.push_str(&format!("limit of {}\n", in_one_line(limit)));
    }
    if let Some(method) = &explanation.authentication {
        let effect = if &**method == "basic_auth" {
            "; the access log has the name of the user"
        } else if explanation.passes_cookies {
            "; it gets the cookies that the service sets"
        } else {
            "; cookies that the service sets are dropped"
        };
        out.push_str(&format!("the client must pass {method}{effect}\n"));
    }
    out.extend(explanation.shards.iter().map(shard_step));
    if let Some(previous) = &explanation.previous {
        let group = in_one_line(&previous.group);
        let shard = in_one_line(&previous.shard);
        out.push_str(&format!(
            "second choice: group {group}, until the handover of shard rule {shard} ends\n"
        ));
    }
    match &*explanation.outcome {
        "misdirected" => {
            out.push_str("the TLS handshake is for a site with other TLS settings: 421\n");
        }
        "ambiguous" => {
            out.push_str("backends may read the path, the method or a header differently: 400\n")
        }
        "denied" => out.push_str(&format!(
            "{} denies access: 403, a reset on a tcp listener, or a dropped datagram\n",
            or_dash(explanation.denied_by.as_deref())
        )),
        "group" => out.extend(explanation.choice.as_ref().map(choice)),
        "local" => out.extend(explanation.response.as_ref().map(response)),
        "no_route" => out.push_str("no site or route matches: 404\n"),
        _ => out.push_str("the shard rule rejects the request\n"),
    }
    for sentence in &explanation.handling {
        out.push_str(&format!("{}\n", in_one_line(sentence)));
    }
    for rules in &explanation.changes {
        for (head, lines) in [("request", &rules.request), ("response", &rules.response)] {
            if !lines.is_empty() {
                out.push_str(&format!("{} changes the {head}:\n", in_one_line(&rules.by)));
            }
            for line in lines {
                out.push_str(&format!("  {}\n", in_one_line(line)));
            }
        }
    }
    out
}

fn shard_step(step: &ShardStep) -> String {
    let key = match &step.key {
        Some(key) => format!("key {:?}", in_one_line(key)),
        None => format!("key {}", step.found),
    };
    let hash = hash_suffix(step.hash.as_deref());
    let to = match (&step.group, &step.next) {
        (Some(group), _) => format!("group {}", in_one_line(group)),
        (_, Some(rule)) => format!("shard rule {}", in_one_line(rule)),
        _ => format!("rejected: {}", or_dash(step.rejected.as_deref())),
    };
    let held = if step.held {
        " (held: the request would wait)"
    } else {
        ""
    };
    format!(
        "shard rule {}: {key}{hash} -> {to}{held}\n",
        in_one_line(&step.rule)
    )
}

fn hash_suffix(hash: Option<&str>) -> String {
    hash.map(|hash| format!(", hash {hash}"))
        .unwrap_or_default()
}

fn response(response: &LocalResponse) -> String {
    let location = match &response.location {
        Some(location) => format!(" to {}", in_one_line(location)),
        None => String::new(),
    };
    format!("weir responds with {}{location}\n", response.status)
}

fn choice(choice: &Choice) -> String {
    let sticks = match &choice.sticks_to {
        Some(id) => format!(", sticky session on {}", in_one_line(id)),
        None => String::new(),
    };
    let mut out = format!(
        "group {}, {}{}{sticks}\n",
        required(&choice.group, &choice.require),
        choice.policy,
        hash_suffix(choice.hash.as_deref()),
    );
    let mut heads = vec![
        "",
        "BACKEND",
        "ADDRESS",
        "WEIGHT",
        "IN FLIGHT",
        "MAX",
        "ELIGIBLE",
    ];
    if choice.candidates.iter().any(|one| one.prefix.is_some()) {
        heads.extend(["NEW", "UNREAD", "SCORE"]);
    }
    let mut table = Table::new(&heads);
    for candidate in &choice.candidates {
        let is_pick = choice
            .pick
            .as_ref()
            .is_some_and(|pick| (&pick.id, &pick.address) == (&candidate.id, &candidate.address));
        let mut cells = vec![
            if is_pick { "=>" } else { "" }.to_owned(),
            in_one_line(&candidate.id),
            in_one_line(&candidate.address),
            candidate.weight.to_string(),
            candidate.in_flight.to_string(),
            or_dash(candidate.requests_max),
            candidate.can_be_chosen.to_string(),
        ];
        if let Some(prefix) = candidate.prefix {
            let numbers = [prefix.new_bytes, prefix.unread_bytes, prefix.score];
            cells.extend(numbers.map(|number| number.to_string()));
        }
        table.row(cells);
    }
    out.push_str(&table.render());
    if choice.panics {
        out.push_str(&panic_line(&choice.group));
    }
    out.push_str(&format!("{}\n", in_one_line(&choice.why)));
    out
}
