//! Problems that the traffic of the last minute shows: errors, and clients that stand out.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use strum::VariantArray;
use weir_balance::table::Table;
use weir_control::tables::metadata::TableMetadata;
use weir_state::{AttentionKind as Kind, AttentionSubject, Group, RankBy, Severity, Status};
use weir_telemetry::outcome::OutcomeKind;
use weir_telemetry::top::{SketchSummary, TopKind, client_name, client_of_key};
use weir_telemetry::traffic::{ClientBucket, HeldFlood, Incident};

use super::{AttentionList, RankedItem, quoted};
use crate::ApiContext;
use crate::clients::{limits, name_of_client, rejected_clients};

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
    let recent = &sources.recent;
    let seconds = recent.span(1).as_secs().max(1);
    let clients = recent.summary(TopKind::Client, 1);
    let mut held = HashSet::new();
    // Sites come last, and are more specific than their listeners.
    for (subject, incident) in sources.node.monitor.incidents().into_iter().rev() {
        let (kind, object, log_options) = match &subject {
            AttentionSubject::Listener(name) => (
                Kind::ListenerErrors,
                format!("listener {name}"),
                "--since 5m --summary".to_owned(),
            ),
            // The errors of an only site are those of its listeners.
            AttentionSubject::Site(name) if has_other_site(&view.table, name) => (
                Kind::SiteErrors,
                format!("site {name}"),
                format!("--site {} -n 10", quoted(name)),
            ),
            _ => continue,
        };
        if let Some(flood) = incident.flood {
            let client = flooding_client(&clients, flood.client);
            if held.insert(client.clone()) {
                let text = format!("{object}: {}", describe_flood(&client, flood, &incident));
                list.add(Severity::Notice, Kind::ClientHeldBack, text)
                    .about(subject);
            }
            if incident.is_ongoing {
                excuse_queues(list, status, flood.client);
            }
            continue;
        }
        let text = format!("{object}: {}", describe(&incident));
        let failures = incident.rates.volume().failures as u64;
        let is_udp = is_udp_listener(&view.table, &subject);
        let item = list
            .add(incident.severity(), kind, text)
            .about(subject)
            .rank(failures);
        if 2 * incident.rates.hanging() > failures {
            item.advise("weir ctl request list");
        } else if !incident.is_widespread {
            item.advise("weir ctl top client --by errors");
        } else if has_log_file {
            item.advise(format!("weir ctl log --unserved {log_options}"));
        } else if is_udp {
            item.advise("weir's own log and weir_listener_faults_total have the reason");
        }
    }
    dominant_client(list, &clients, &held, seconds);
    let limited = recent.summary(TopKind::Limited, 1);
    limited_clients(list, &view.table, &limited, seconds);
}

fn is_udp_listener(table: &Table, subject: &AttentionSubject) -> bool {
    let AttentionSubject::Listener(name) = subject else {
        return false;
    };
    let mut listeners = table.listeners.iter().flatten();
    listeners.any(|listener| listener.config.protocol.is_udp() && *listener.config.name == **name)
}

fn has_other_site(table: &Table, name: &str) -> bool {
    let listeners = table.listeners.iter().flatten();
    listeners
        .flat_map(|listener| listener.sites.iter())
        .any(|site| **site.name() != *name)
}

fn describe(incident: &Incident) -> String {
    let rates = &incident.rates;
    let volume = rates.volume();
    let causes: Vec<String> = OutcomeKind::VARIANTS
        .iter()
        .filter(|kind| kind.is_unserved())
        .map(|kind| (rates.count(*kind), kind.name()))
        .chain([(rates.hanging(), "still waiting")])
        .filter(|(count, _)| *count > 0)
        .map(|(count, cause)| format!("{count} {cause}"))
        .collect();
    let remark = if !incident.is_ongoing {
        "; the errors have stopped"
    } else if !incident.is_widespread {
        "; few clients are affected"
    } else {
        ""
    };
    format!(
        "{:.1} % of {} requests in the last {} s were not served ({}){remark}",
        100.0 * volume.failed_share(),
        volume.requests,
        rates.span.as_secs().max(1),
        causes.join(", "),
    )
}

/// Returns the name of the client that has sent most of the requests of a bucket. Errors would not
/// identify it, because a flood that waits for its responses has none.
fn flooding_client(clients: &SketchSummary, bucket: ClientBucket) -> String {
    let requests: Vec<_> = clients
        .keys()
        .filter_map(|(key, sums)| Some((client_of_key(key)?, sums.requests)))
        .filter(|(client, _)| ClientBucket::from(*client) == bucket)
        .collect();
    let total: u64 = requests.iter().map(|(_, count)| count).sum();
    match requests.into_iter().find(|(_, count)| 2 * count > total) {
        Some((client, _)) => client_name(client),
        None => "one client".to_owned(),
    }
}

fn describe_flood(client: &str, flood: HeldFlood, incident: &Incident) -> String {
    let action = if incident.is_ongoing {
        "is holding"
    } else {
        "has held"
    };
    format!(
        "weir {action} back a flood from {client}: in the last {} s it got {:.0} % of {} requests \
         served, and the other clients {:.1} % of {}",
        incident.rates.span.as_secs().max(1),
        100.0 * (1.0 - flood.own.failed_share()),
        flood.own.requests,
        100.0 * (1.0 - flood.others.failed_share()),
        flood.others.requests,
    )
}

/// Turns the warnings about the queues in which a flood waits into notices.
fn excuse_queues(list: &mut AttentionList, status: &Status, client: ClientBucket) {
    for group in status
        .groups
        .iter()
        .filter(|group| is_filled_by(group, client))
    {
        let subject = Some(AttentionSubject::Group(group.name.clone()));
        for RankedItem { item, .. } in &mut list.0 {
            if item.subject == subject
                && matches!(item.kind, Kind::GroupOverloaded | Kind::RequestsHang)
            {
                item.severity = Severity::Notice;
            }
        }
    }
}

/// Reports whether a client has the most requests in the queue of an overloaded group.
fn is_filled_by(group: &Group, client: ClientBucket) -> bool {
    let longest = group
        .overload
        .as_ref()
        .and_then(|overload| overload.client.as_deref());
    longest
        .and_then(|address| address.parse::<IpAddr>().ok())
        .is_some_and(|address| ClientBucket::from(address) == client)
}

fn dominant_client(
    list: &mut AttentionList,
    clients: &SketchSummary,
    held: &HashSet<String>,
    seconds: u64,
) {
    let ranked = clients.ranked(RankBy::Requests, 1, name_of_client);
    let Some(busiest) = ranked
        .first()
        .filter(|busiest| !held.contains(&busiest.name))
    else {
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
    let ids: HashSet<u64> = rejected.iter().map(|(client, _)| client.limit).collect();
    let limits: HashMap<u64, _> = limits(table)
        .filter(|rate| ids.contains(&rate.id()))
        .map(|rate| (rate.id(), rate))
        .collect();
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

#[cfg(test)]
mod tests {
    use weir_state::RequestSums;
    use weir_telemetry::top::{Sketch, client_key};

    use super::*;

    #[test]
    fn patient_flood_is_not_put_down_to_a_client_with_an_error() {
        let flood = IpAddr::from([10, 0, 0, 1]);
        let mut others = (0..=u8::MAX).map(|last| IpAddr::from([10, 0, 1, last]));
        let other = others.find(|other| ClientBucket::from(*other) == flood.into());
        let mut clients = Sketch::new(1);
        for (client, requests, errors) in [(flood, 300, 0), (other.unwrap(), 3, 1)] {
            let sums = RequestSums {
                requests,
                errors,
                ..RequestSums::default()
            };
            clients.count(&client_key(client), sums);
        }
        assert_eq!(flooding_client(clients.summary(), flood.into()), "10.0.0.1");
    }
}
