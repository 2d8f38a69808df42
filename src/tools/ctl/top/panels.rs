//! The panels in the lower part of the screen: what each asks the node, and its rows.

use ratatui::style::Style;
use serde::Deserialize as _;
use serde_json::{Value, json};
use weir_base::limits::HANGING_AFTER;
use weir_cli::TopList;
use weir_state::{
    AttentionSubject, Busiest, RequestList, RequestPhase, RowDetails, Status, TrafficHealth,
    TrafficList, TrafficRow, Worker,
};

use super::screen::Screen;
use crate::format::{count, micros, span};
use crate::request::{BUSIEST_PATH, with_query};
use crate::show::live::{REQUEST_HEADS, ranking, ranking_scope, request_counts, request_row};

/// Number of rows that are fetched for a list.
const ROWS: usize = 200;

/// The orders of `/v1/traffic/backends`, each with the head of its column.
pub(super) const BACKEND_ORDERS: [(&str, &str); 6] = [
    ("health", "state"),
    ("requests", "req/s"),
    ("in_flight", "in flight"),
    ("errors", "errors/s"),
    ("mean", "mean"),
    ("name", "backend"),
];

const TROUBLE: Style = Style::new().red().bold();

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Panel {
    #[default]
    Backends,
    Busiest(TopList),
    Events,
    Groups,
    Requests,
    Shards,
    Workers,
}

pub(super) struct PanelTable {
    pub(super) heads: Vec<&'static str>,
    pub(super) rows: Vec<PanelRow>,
    /// What the rows cover.
    pub(super) scope: String,
}

#[derive(Default)]
pub(super) struct PanelRow {
    pub(super) cells: Vec<String>,
    pub(super) style: Style,
    pub(super) close: Option<CloseOrder>,
}

/// Connections that the user wants to close.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CloseOrder {
    pub(super) question: String,
    /// The body of the request to the node.
    pub(super) conditions: Value,
}

impl Panel {
    pub(super) const ALL: [(Panel, &'static str); 9] = [
        (Panel::Backends, "backends"),
        (Panel::Requests, "requests"),
        (Panel::Busiest(TopList::Client), "clients"),
        (Panel::Busiest(TopList::Path), "paths"),
        (Panel::Busiest(TopList::Host), "hosts"),
        (Panel::Groups, "groups"),
        (Panel::Workers, "workers"),
        (Panel::Shards, "shards"),
        (Panel::Events, "events"),
    ];
}

impl PanelTable {
    fn new(heads: &[&'static str], rows: impl Iterator<Item = PanelRow>) -> PanelTable {
        PanelTable {
            heads: heads.to_vec(),
            rows: rows.collect(),
            scope: String::new(),
        }
    }
}

impl<const N: usize> From<[String; N]> for PanelRow {
    fn from(cells: [String; N]) -> PanelRow {
        PanelRow {
            cells: cells.into(),
            ..PanelRow::default()
        }
    }
}

impl CloseOrder {
    /// Returns the order to close all connections of a client or backend.
    fn all(kind: &str, name: &str) -> CloseOrder {
        CloseOrder {
            question: format!("close all connections of {name}?"),
            conditions: json!({kind: name}),
        }
    }
}

/// Returns the target that has the list of the current panel; `None` if the status has it.
pub(super) fn query(screen: &Screen) -> Option<String> {
    let mut query = json!({"limit": ROWS});
    let path = match screen.panel {
        Panel::Backends => {
            query["find"] = json!(screen.find);
            query["sort"] = json!(BACKEND_ORDERS[screen.order].0);
            query["reverse"] = json!(screen.reversed);
            "/v1/traffic/backends"
        }
        Panel::Groups => {
            query["find"] = json!(screen.find);
            "/v1/traffic/groups"
        }
        Panel::Busiest(_) => {
            query["by"] = json!(screen.rank_by);
            BUSIEST_PATH
        }
        Panel::Requests => {
            // The node applies words such as `client=10.0.0.1`, so that it also finds requests that
            // are not among the oldest.
            let words = if screen.typing { "" } else { &screen.find }.split(' ');
            for (name, value) in words.filter_map(|word| word.split_once('=')) {
                if name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'_')) {
                    query[name] = value.into();
                }
            }
            "/v1/requests"
        }
        Panel::Events | Panel::Shards | Panel::Workers => return None,
    };
    Some(with_query(path, &query))
}

/// Returns the current panel with the rows that match the filter, or the reason why it has none.
pub(super) fn table(screen: &Screen) -> Result<PanelTable, String> {
    let status = &screen.now.status;
    let mut table = match (screen.panel, &screen.list) {
        (Panel::Events, _) => events(status),
        (Panel::Shards, _) => shards(status),
        (Panel::Workers, _) => workers(screen),
        (_, None) => return Ok(PanelTable::new(&[], std::iter::empty())),
        (_, Some(Err(trouble))) => return Err(trouble.trim().to_owned()),
        (Panel::Backends | Panel::Groups, Some(Ok(list))) => {
            let list = TrafficList::deserialize(list).map_err(super::other_version)?;
            return Ok(traffic(screen.panel, &list));
        }
        (Panel::Busiest(kind), Some(Ok(list))) => {
            let list = Busiest::deserialize(list).map_err(super::other_version)?;
            busiest(&list, kind, status)
        }
        (Panel::Requests, Some(Ok(list))) => {
            requests(&RequestList::deserialize(list).map_err(super::other_version)?)
        }
    };
    let find = screen.find.to_lowercase();
    table.rows.retain(|row| {
        let text = row.cells.join(" ").to_lowercase();
        find.split(' ')
            .all(|word| word.contains('=') || text.contains(word))
    });
    Ok(table)
}

fn traffic(panel: Panel, list: &TrafficList) -> PanelTable {
    let heads: &[_] = if panel == Panel::Backends {
        &[
            "backend",
            "state",
            "weight",
            "req/s",
            "in flight",
            "errors/s",
            "mean",
            "reason",
        ]
    } else {
        &[
            "group",
            "policy",
            "up",
            "req/s",
            "in flight",
            "unserved/s",
            "mean",
            "state",
        ]
    };
    let rows = list.rows.iter().map(|row| PanelRow {
        cells: traffic_cells(row, list.at_ms),
        style: match row.health {
            TrafficHealth::Failing => TROUBLE,
            TrafficHealth::Degraded => Style::new().yellow(),
            TrafficHealth::Paused => Style::new().dim(),
            TrafficHealth::Good => Style::new(),
        },
        close: (panel == Panel::Backends).then(|| CloseOrder::all("backend", &row.name)),
    });
    PanelTable {
        scope: format!("{} of {}", list.rows.len(), list.found),
        ..PanelTable::new(heads, rows)
    }
}

fn traffic_cells(row: &TrafficRow, at_ms: u64) -> Vec<String> {
    let mean = |millis: Option<f64>| micros(millis.map(|millis| millis * 1e3));
    match &row.details {
        RowDetails::Backend {
            weight,
            backup,
            reason,
            since_ms,
            errors,
            in_flight,
            mean_ms,
            ..
        } => {
            let reason = match (row.health, since_ms) {
                (TrafficHealth::Good, _) if *backup => "backup".to_owned(),
                (TrafficHealth::Good, _) => String::new(),
                (TrafficHealth::Degraded, _) | (_, 0) => reason.clone(),
                (_, since) => format!(
                    "{reason}, for {}",
                    span(at_ms.saturating_sub(*since) / 1000)
                ),
            };
            vec![
                row.name.clone(),
                row.note.as_deref().unwrap_or("up").to_owned(),
                weight.to_string(),
                count(row.requests),
                in_flight.to_string(),
                count(*errors),
                mean(*mean_ms),
                reason,
            ]
        }
        RowDetails::Group {
            policy,
            backends,
            backends_up,
            in_flight,
            mean_ms,
            ..
        } => vec![
            row.name.clone(),
            policy.to_string(),
            format!("{backends_up} of {backends}"),
            count(row.requests),
            in_flight.to_string(),
            count(row.failures),
            mean(*mean_ms),
            row.note.clone().unwrap_or_default(),
        ],
        RowDetails::Route { .. } | RowDetails::Site { .. } => Vec::new(),
    }
}

fn requests(list: &RequestList) -> PanelTable {
    let rows = list.items.iter().map(|request| {
        let mut row = PanelRow::from(request_row(request));
        let is_moving = matches!(
            request.phase,
            RequestPhase::Upload | RequestPhase::Download | RequestPhase::Tunnel
        );
        if !is_moving && u128::from(request.age_ms) >= HANGING_AFTER.as_millis() {
            row.style = TROUBLE;
        }
        row.close = Some(CloseOrder {
            question: format!("close connection {} of {}?", request.id, row.cells[3]),
            conditions: json!({"id": request.id}),
        });
        row
    });
    PanelTable {
        scope: request_counts(list),
        ..PanelTable::new(&REQUEST_HEADS, rows)
    }
}

fn busiest(top: &Busiest, kind: TopList, status: &Status) -> PanelTable {
    let (heads, rows) = ranking(top, kind);
    let rows = rows.into_iter().map(PanelRow::from).map(|mut row| {
        if kind == TopList::Client {
            let subject = Some(AttentionSubject::Client(row.cells[0].clone()));
            if status.attention.iter().any(|item| item.subject == subject) {
                row.style = TROUBLE;
            }
            row.close = Some(CloseOrder::all("client", &row.cells[0]));
        }
        row
    });
    PanelTable {
        scope: ranking_scope(top),
        ..PanelTable::new(&heads, rows)
    }
}

fn workers(screen: &Screen) -> PanelTable {
    let heads = [
        "worker",
        "state",
        "epoch",
        "req/s",
        "connections",
        "batch",
        "starved/s",
    ];
    let rows = screen
        .now
        .status
        .workers
        .iter()
        .enumerate()
        .map(|(position, worker)| {
            let rate = |counter: fn(&Worker) -> u64| screen.worker_rate(position, counter);
            let turns = rate(|worker| worker.turns);
            let batch = (turns > 0.0).then(|| rate(|worker| worker.completions) / turns);
            PanelRow::from([
                worker.worker.to_string(),
                worker.state.to_string(),
                worker.epoch.to_string(),
                count(rate(|worker| worker.requests)),
                worker.connections.to_string(),
                batch.map_or("-".to_owned(), count),
                count(rate(|worker| worker.buffer_starved)),
            ])
        });
    PanelTable::new(&heads, rows)
}

fn events(status: &Status) -> PanelTable {
    let rows = status.events.iter().map(|event| {
        let change = &event.change;
        PanelRow::from([
            span(status.at_ms.saturating_sub(change.at_ms) / 1000),
            format!("{}/{}", event.group, event.id),
            format!("{} -> {}", change.from, change.to),
            change.source.to_string(),
            change.reason.clone(),
        ])
    });
    PanelTable::new(&["ago", "backend", "change", "source", "reason"], rows)
}

fn shards(status: &Status) -> PanelTable {
    let rows = status.shards.iter().flat_map(|rule| {
        rule.groups.iter().map(|part| {
            PanelRow::from([
                rule.name.clone(),
                rule.function.to_string(),
                part.name.as_deref().unwrap_or("rejected").to_owned(),
                format!("{:.2} %", 100.0 * part.share),
            ])
        })
    });
    PanelTable::new(&["shard", "function", "group", "keys"], rows)
}
