//! Problems that the traffic of the last minute shows: errors, and clients that stand out.

use weir_balance::table::Table;
use weir_control::tables::metadata::TableMetadata;
use weir_state::{AttentionKind as Kind, AttentionSubject, RankBy, Severity, Status};
use weir_telemetry::top::{SketchSummary, TopKind, client_name};

use super::{AttentionList, RankedItem, quoted};
use crate::ApiContext;
use crate::clients::{limits_by_id, name_of_client, rejected_clients};
use crate::recent::{RecentResponses, ResponseCounts, listener_responses};

/// The share of 5xx above which a listener or site needs attention, as in the alert `WeirErrors`.
const ERROR_PERCENT_MAX: u64 = 2;

/// Fewer errors in a minute are not reported, whatever their share is.
const ERRORS_MIN: u64 = 5;

/// A client is reported if it has sent more than half of all requests and at least this many, and
/// there are at least [`CLIENTS_MIN`] clients.
const DOMINANT_REQUESTS_MIN: u64 = 1000;
const CLIENTS_MIN: usize = 10;

/// A client is reported if a rate limit has rejected this many of its requests.
const REJECTED_MIN: u64 = 100;

pub(super) fn find(
    list: &mut AttentionList,
    sources: &ApiContext,
    view: &TableMetadata,
    status: &Status,
) {
    let log = status.access_log.as_ref();
    let has_log_file = log.is_some_and(|log| log.file.is_some());
    for responses in listener_responses(sources) {
        let name = &responses.name;
        if let Some(item) = errors(list, Kind::ListenerErrors, "listener", &responses) {
            item.about(AttentionSubject::Listener(name.to_string()));
            if has_log_file {
                item.advise("weir ctl log --status 5xx --since 5m --summary");
            }
        }
    }
    for responses in sources.recent.site_responses() {
        let name = &responses.name;
        if let Some(item) = errors(list, Kind::SiteErrors, "site", &responses) {
            item.about(AttentionSubject::Site(name.to_string()));
            if has_log_file {
                let site = quoted(name);
                item.advise(format!("weir ctl log --site {site} --status 5xx -n 10"));
            }
        }
    }
    let recent = &sources.recent;
    let seconds = recent.span(1).as_secs().max(1);
    dominant_client(list, &recent.summary(TopKind::Client, 1), seconds);
    let limited = recent.summary(TopKind::Limited, 1);
    limited_clients(list, &view.table, &limited, seconds);
}

/// Adds an item if a listener or site has a high share of errors.
pub(super) fn errors<'l>(
    list: &'l mut AttentionList,
    kind: Kind,
    what: &str,
    responses: &RecentResponses,
) -> Option<&'l mut RankedItem> {
    let ResponseCounts { all, failed } = responses.counts;
    if failed < ERRORS_MIN || 100 * failed <= ERROR_PERCENT_MAX * all {
        return None;
    }
    let percent = 100.0 * failed as f64 / all.max(failed) as f64;
    let (severity, end) = if responses.is_failing_now {
        (Severity::Critical, "")
    } else {
        (Severity::Warning, "; the errors have stopped")
    };
    let span = responses.shorter_span;
    let span = span.map_or("minute".to_owned(), |span| format!("{} s", span.as_secs()));
    let text = format!(
        "{what} {}: {percent:.1} % of the responses in the last {span} are 5xx ({failed} of \
         {all}){end}",
        responses.name
    );
    Some(list.add(severity, kind, text).rank(failed))
}

fn dominant_client(list: &mut AttentionList, clients: &SketchSummary, seconds: u64) {
    let ranked = clients.ranked(RankBy::Requests, 1, name_of_client);
    let Some(busiest) = ranked.first() else {
        return;
    };
    let own = busiest.counted.requests;
    let all = clients.total().requests;
    if own >= DOMINANT_REQUESTS_MIN && 2 * own > all && clients.keys().len() >= CLIENTS_MIN {
        let name = &busiest.name;
        let percent = 100 * own / all;
        let text =
            format!("client {name} has sent {percent} % of all requests: {own} in {seconds} s");
        list.add(Severity::Warning, Kind::ClientDominant, text)
            .about(AttentionSubject::Client(name.clone()));
    }
}

fn limited_clients(list: &mut AttentionList, table: &Table, limited: &SketchSummary, seconds: u64) {
    let mut rejected = rejected_clients(limited);
    rejected.retain(|(_, count)| *count >= REJECTED_MIN);
    if rejected.is_empty() {
        return;
    }
    let limits = limits_by_id(table);
    for (rejected, count) in rejected {
        let Some(limit) = limits.get(&rejected.limit) else {
            continue;
        };
        let client = client_name(rejected.client);
        let text = format!(
            "client {client} got 429 from rate limit {}: {count} times in {seconds} s",
            limit.name
        );
        list.add(Severity::Warning, Kind::ClientLimited, text)
            .advise(format!("weir ctl rate-limit show {}", quoted(&client)))
            .about(AttentionSubject::Client(client))
            .rank(count);
    }
}
