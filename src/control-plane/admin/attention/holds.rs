//! Keys of stateful shard rules whose requests wait.

use std::time::Duration;

use weir_balance::table::Table;
use weir_config::{CONVERSION_KEY, HIDDEN};
use weir_state::{AttentionKind, AttentionSubject, Severity};

use super::{AttentionList, quoted};
use crate::ApiContext;

/// Time after its limit by which an expired hold is removed, unless the store has failed.
const REMOVED_WITHIN: Duration = Duration::from_secs(2);

pub(super) fn find(list: &mut AttentionList, sources: &ApiContext, table: &Table) {
    if table.shards.iter().all(|rule| rule.stateful.is_none()) {
        return;
    }
    let status = sources.node.handle.holds().status();
    if status.is_fenced {
        let why = status
            .failure
            .as_deref()
            .unwrap_or("it does not serve the newest revision");
        let text =
            format!("this node serves no stateful shard rule, as keys may have moved: {why}");
        list.add(Severity::Critical, AttentionKind::Store, text);
    } else if let Some(why) = &status.failure {
        let text = format!("no shard key can move, because this node cannot confirm holds: {why}");
        list.add(Severity::Warning, AttentionKind::Store, text);
    }
    for rule in &table.shards {
        let Some(stateful) = &rule.stateful else {
            continue;
        };
        for (key, hold) in rule.holds() {
            let name = &rule.name;
            if key == CONVERSION_KEY.as_bytes() {
                let text = format!(
                    "shard rule {name} takes no new key until every node has confirmed its \
                     conversion to a map"
                );
                list.add(Severity::Warning, AttentionKind::KeyHeld, text)
                    .about(AttentionSubject::Shard(name.to_string()))
                    .advise("weir ctl node list");
                continue;
            }
            let key = if rule.source.may_be_secret() {
                HIDDEN.into()
            } else {
                String::from_utf8_lossy(key)
            };
            let age = status.age(hold.id);
            let (severity, effect) = if age > hold.limit + REMOVED_WITHIN {
                (
                    Severity::Critical,
                    "the hold cannot end until the store takes changes",
                )
            } else if age > stateful.hold_timeout {
                (Severity::Warning, "its requests get 503")
            } else {
                (Severity::Notice, "its requests wait")
            };
            let seconds = age.as_secs();
            let text =
                format!("shard rule {name}: key {key:?} has been held for {seconds} s; {effect}");
            list.add(severity, AttentionKind::KeyHeld, text)
                .about(AttentionSubject::Shard(name.to_string()))
                .advise(format!("weir ctl shard holds {}", quoted(name)))
                .rank(seconds);
        }
    }
}
