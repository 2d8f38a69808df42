//! The panels of `weir top` with the requests in progress and the busiest clients, paths, hosts and
//! backends.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Style, Stylize as _};
use ratatui::text::Line;
use ratatui::widgets::{Row, Table, TableState};
use serde_json::{Value, json};
use weir_base::limits::HANGING_AFTER;
use weir_cli::TopList;
use weir_state::{AttentionSubject, Busiest, RankBy, RequestList, RequestPhase};

use super::screen::{Panel, Screen};
use crate::show::live::{REQUEST_HEADS, ranking, ranking_scope, request_counts, request_row};

/// Number of rows that are fetched for each list.
const ROWS: usize = 200;

/// Maximum width of a column other than the last.
const WIDTH_MAX: usize = 60;

/// The responses that the panels show.
#[derive(Default)]
pub(super) struct LiveLists {
    pub(super) requests: RequestList,
    pub(super) busiest: Busiest,
}

/// The queries for [`LiveLists`].
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LiveQueries {
    pub(super) requests: Value,
    pub(super) busiest: Value,
}

impl LiveQueries {
    /// Words of a filter such as `client=10.0.0.1` select requests on the node, so that they are
    /// also found if they are not among the oldest.
    pub(super) fn new(filter: &str, by: RankBy) -> LiveQueries {
        let mut requests = json!({"limit": ROWS});
        for (name, value) in filter.split(' ').filter_map(|word| word.split_once('=')) {
            if name
                .bytes()
                .all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            {
                requests[name] = value.into();
            }
        }
        let busiest = json!({"by": by, "limit": ROWS});
        LiveQueries { requests, busiest }
    }
}

/// Connections that the user wants to close.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CloseOrder {
    pub(super) question: String,
    /// The body of the request to the node.
    pub(super) conditions: Value,
}

struct LiveRow {
    cells: [String; 8],
    is_trouble: bool,
    close: Option<CloseOrder>,
}

/// Returns the column headings of the current panel, and the rows that match the filter.
fn filtered_rows(screen: &Screen) -> ([&'static str; 8], Vec<LiveRow>) {
    let (heads, mut rows) = match screen.panel {
        Panel::Busiest(list) => ranked_rows(screen, list),
        _ => (REQUEST_HEADS, request_rows(&screen.live.requests)),
    };
    let find = screen.find.to_lowercase();
    rows.retain(|row| {
        let text = row.cells.join(" ").to_lowercase();
        find.split(' ')
            .all(|word| word.contains('=') || text.contains(word))
    });
    (heads, rows)
}

fn request_rows(list: &RequestList) -> Vec<LiveRow> {
    let each = list.items.iter().map(|request| {
        let cells = request_row(request);
        let is_moving = matches!(
            request.phase,
            RequestPhase::Upload | RequestPhase::Download | RequestPhase::Tunnel
        );
        LiveRow {
            is_trouble: !is_moving && u128::from(request.age_ms) >= HANGING_AFTER.as_millis(),
            close: Some(CloseOrder {
                question: format!("close connection {} of {}?", request.id, cells[3]),
                conditions: json!({"id": request.id}),
            }),
            cells,
        }
    });
    each.collect()
}

fn ranked_rows(screen: &Screen, list: TopList) -> ([&'static str; 8], Vec<LiveRow>) {
    let (heads, rows) = ranking(&screen.live.busiest, list);
    let each = rows.into_iter().map(|cells| {
        let name = &cells[0];
        let conditions = match list {
            TopList::Client => Some(json!({"client": name})),
            TopList::Backend => Some(json!({"backend": name})),
            TopList::Path | TopList::Host => None,
        };
        let subject = match list {
            TopList::Client => Some(AttentionSubject::Client(name.clone())),
            TopList::Backend => Some(AttentionSubject::Backend(name.clone())),
            TopList::Path | TopList::Host => None,
        };
        let mut items = screen.attention().iter();
        LiveRow {
            is_trouble: subject.is_some() && items.any(|item| item.subject == subject),
            close: conditions.map(|conditions| CloseOrder {
                question: format!("close all connections of {name}?"),
                conditions,
            }),
            cells,
        }
    });
    (heads, each.collect())
}

/// Returns the order that closes the connections of the selected row.
pub(super) fn selected(screen: &Screen) -> Option<CloseOrder> {
    filtered_rows(screen).1.into_iter().nth(screen.top)?.close
}

pub(super) fn draw(frame: &mut Frame<'_>, area: Rect, screen: &mut Screen) {
    let [list, scope] = Layout::vertical([Constraint::Min(2), Constraint::Length(1)]).areas(area);
    let (heads, rows) = filtered_rows(screen);
    screen.top = screen.top.min(rows.len().saturating_sub(1));
    let widths = heads.iter().enumerate().map(|(at, head)| {
        let cells = rows.iter().map(|row| row.cells[at].chars().count());
        let width = cells.fold(head.len(), usize::max).min(WIDTH_MAX) as u16;
        if at + 1 == heads.len() {
            Constraint::Fill(1)
        } else {
            Constraint::Length(width + 1)
        }
    });
    let widths: Vec<Constraint> = widths.collect();
    let rows = rows.into_iter().map(|row| {
        let cells = Row::new(row.cells);
        if row.is_trouble {
            cells.red().bold()
        } else {
            cells
        }
    });
    let table = Table::new(rows, widths)
        .header(Row::new(heads.map(str::to_lowercase)).dim())
        .row_highlight_style(Style::new().reversed());
    let mut state = TableState::new().with_selected(screen.top);
    frame.render_stateful_widget(table, list, &mut state);
    let text = match (&screen.live_trouble, screen.panel) {
        (Some(trouble), _) => Line::from(trouble.clone()).red(),
        (None, Panel::Busiest(_)) => Line::from(ranking_scope(&screen.live.busiest)).dim(),
        (None, _) => Line::from(request_counts(&screen.live.requests)).dim(),
    };
    frame.render_widget(text, scope);
}
