//! Draws the screen: figures at the top, one panel below, keys at the bottom.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Modifier, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Cell, Paragraph, Row, Sparkline, Table};
use weir_cli::TopList;
use weir_state::{AttentionItem, Member, Severity, Status};
use weir_telemetry::traffic::Rates;

use super::live;
use super::rates::{BackendRates, imbalance};
use super::screen::{Panel, Screen, Sort};
use crate::format::{bytes, count, micros, span};
use crate::show::table::in_one_line;
use crate::system;

/// The height from which the screen has room for a higher chart.
const TALL: u16 = 30;

/// The columns of backends that a narrow screen leaves out, in this order: since, weight, mean.
const OPTIONAL_COLUMNS: [usize; 3] = [8, 3, 7];

/// The width that should remain for the reason of a backend's state.
const REASON_WIDTH_MIN: u16 = 12;

pub(super) fn all(frame: &mut Frame<'_>, screen: &mut Screen) {
    let alerts = attention_lines(screen.attention(), frame.area());
    let chart_height = if frame.area().height < TALL { 1 } else { 3 };
    let [head, attention, figures, whole, line, tabs, panel, keys] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(alerts.len() as u16),
        Constraint::Length(3),
        Constraint::Length(2),
        Constraint::Length(chart_height),
        Constraint::Length(1),
        Constraint::Min(3),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    frame.render_widget(keys_line(screen), keys);
    frame.render_widget(tabs_line(screen), tabs);
    let Some(now) = screen.now.clone() else {
        let text = screen.trouble.as_deref().unwrap_or("no response yet");
        frame.render_widget(Paragraph::new(text.to_owned()), head);
        return;
    };
    frame.render_widget(head_line(&now, screen), head);
    frame.render_widget(Paragraph::new(alerts), attention);
    frame.render_widget(Paragraph::new(figure_lines(&now, screen)), figures);
    let system = system::lines(&now.system).map(Line::from);
    frame.render_widget(Paragraph::new(system.to_vec()), whole);
    let history: Vec<u64> = screen.history.iter().map(|rate| *rate as u64).collect();
    let last = history.len().saturating_sub(usize::from(line.width));
    frame.render_widget(Sparkline::default().data(&history[last..]).cyan(), line);
    if screen.panel.is_live() {
        return live::draw(frame, panel, screen);
    }
    let rows = panel_rows(&now, screen);
    let seen = usize::from(panel.height.saturating_sub(1));
    screen.top = screen.top.min(rows.len().saturating_sub(seen));
    let (heads, mut widths) = columns(screen.panel);
    if screen.panel == Panel::Backends {
        fit_backends(&mut widths, screen, panel.width);
    }
    let heads = heads.iter().enumerate().map(|(index, head)| {
        let sorted = screen.panel == Panel::Backends && column_sort(index) == Some(screen.sort);
        if sorted {
            Cell::from(format!(
                "{head} {}",
                if screen.reversed { "^" } else { "v" }
            ))
            .bold()
        } else {
            Cell::from(*head)
        }
    });
    let shown = rows.into_iter().skip(screen.top).take(seen);
    let table =
        Table::new(shown, widths.into_iter().map(Constraint::Length)).header(Row::new(heads).dim());
    frame.render_widget(table, panel);
}

/// Adapts the columns of backends to their names and to the screen, so that no name is cut off.
fn fit_backends(widths: &mut [u16], screen: &Screen, available: u16) {
    for row in screen.every_backend() {
        for (width, name) in widths.iter_mut().zip([&row.group, &row.name]) {
            *width = (name.len().min(usize::from(available / 4) + 1) as u16).max(*width);
        }
    }
    let Some((reason, others)) = widths.split_last_mut() else {
        return;
    };
    let rest =
        |others: &[u16]| available.saturating_sub(others.iter().map(|width| width + 1).sum());
    for (column, width) in others.iter_mut().enumerate() {
        if column_sort(column) == Some(screen.sort) {
            *width += 2;
        }
    }
    for column in OPTIONAL_COLUMNS {
        if rest(others) < REASON_WIDTH_MIN && column_sort(column) != Some(screen.sort) {
            others[column] = 0;
        }
    }
    *reason = rest(others);
}

/// Returns the lines of the items. If a third of the screen has no room for all, the last line
/// counts the rest.
fn attention_lines(items: &[AttentionItem], area: Rect) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for (shown, item) in items.iter().enumerate() {
        let more = item_lines(item, usize::from(area.width));
        let hidden = items.len() - shown;
        if lines.len() + more.len() + usize::from(hidden > 1) > usize::from(area.height / 3) {
            lines.push(format!(" ! and {hidden} more: weir ctl status").into());
            break;
        }
        lines.extend(more);
    }
    lines
}

/// Returns an item with its next step, in two lines if one is too short.
fn item_lines(item: &AttentionItem, width: usize) -> Vec<Line<'static>> {
    let plain = Span::from(format!(" ! {} ", in_one_line(&item.text)));
    let text = match item.severity {
        Severity::Critical => plain.white().on_red().bold(),
        Severity::Warning => plain.black().on_yellow(),
        Severity::Notice => plain.cyan(),
    };
    let advice = Span::from(format!(" next: {}", in_one_line(&item.advice))).dim();
    if text.width() + advice.width() <= width {
        vec![Line::from(vec![text, advice])]
    } else {
        vec![text.into(), Line::from(vec!["  ".into(), advice])]
    }
}

fn head_line(now: &Status, screen: &Screen) -> Line<'static> {
    let node = &now.node;
    let epoch = now.epoch.published;
    let on = match now
        .workers
        .iter()
        .filter(|worker| worker.epoch != epoch)
        .count()
    {
        0 => "on every worker".to_owned(),
        late => format!("{late} workers behind"),
    };
    let text = format!(
        "{}  weir {}  {}  up {}  epoch {} {on}  ",
        node.name,
        node.version,
        node.phase,
        span(node.uptime_ms / 1000),
        epoch,
    );
    let state = match (&screen.trouble, screen.paused) {
        (Some(trouble), _) => Span::from(format!("UNREACHABLE: {trouble}")).red().bold(),
        (None, true) => Span::from("PAUSED").bold(),
        (None, false) => Span::from("live").cyan(),
    };
    Line::from(vec![Span::from(text), state])
}

fn figure_lines(now: &Status, screen: &Screen) -> Vec<Line<'static>> {
    let Some(rates) = &screen.rates else {
        return vec![Line::from("waiting for the second response").dim()];
    };
    let open: u64 = now.listeners.iter().map(|each| each.connections).sum();
    let traffic = &rates.traffic;
    let latency = traffic.latency.quantiles();
    let shown = |value: u64| micros((latency.count > 0).then_some(value as f64));
    let p50 = shown(latency.p50);
    let p90 = shown(latency.p90);
    let p99 = shown(latency.p99);
    let p999 = shown(latency.p999);
    let first = format!(
        "requests {}/s   p50 {p50}  p90 {p90}  p99 {p99}  p99.9 {p999}   connections {open}",
        count(rates.requests),
    );
    let uneven = imbalance(&screen.workers);
    let third = format!(
        "in {}/s  out {}/s   {:.2} CPUs  {}   imbalance {}{}",
        bytes(traffic.per_second(traffic.bytes_received)),
        bytes(traffic.per_second(traffic.bytes_sent)),
        rates.cpus,
        bytes(now.node.resident_bytes as f64),
        uneven.map_or("-".to_owned(), |uneven| format!("{uneven:.2}")),
        cluster(&now.cluster),
    );
    vec![
        Line::from(first).bold(),
        responses_line(traffic),
        Line::from(third),
    ]
}

/// Formats the state of the nodes in the cluster, if there is one.
fn cluster(members: &[Member]) -> String {
    // Without a cluster there is only this node.
    if members.len() < 2 {
        return String::new();
    }
    let reports: Vec<_> = members
        .iter()
        .filter(|member| member.standing == "alive")
        .map(|member| member.reported.as_ref())
        .collect();
    let newest = reports.iter().flatten().map(|report| report.epoch).max();
    let behind = reports
        .iter()
        .filter(|report| report.is_none_or(|report| Some(report.adopted) < newest))
        .count();
    let alive = reports.len();
    let all = members.len();
    format!("   nodes {alive} of {all}, {behind} behind")
}

fn responses_line(rates: &Rates) -> Line<'static> {
    let mut spans = vec![Span::from("responses ")];
    let figure =
        |name: &str, total| Span::from(format!(" {name} {}/s ", count(rates.per_second(total))));
    for class in 1..=5 {
        let statuses = rates.statuses.range(100 * class..100 * (class + 1));
        let total = statuses.map(|(_, total)| total).sum();
        if total > 0 {
            spans.push(figure(&format!("{class}xx"), total));
        }
    }
    let unserved = rates.ended().failures as u64;
    if unserved > 0 {
        spans.push(figure("unserved", unserved).red().bold());
    }
    let mut faults: Vec<_> = rates.faults.iter().collect();
    faults.sort_by(|a, b| b.1.cmp(a.1));
    for (name, total) in faults {
        spans.push(figure(name, *total).red());
    }
    if spans.len() == 1 {
        spans.push(Span::from(" none").dim());
    }
    Line::from(spans)
}

fn tabs_line(screen: &Screen) -> Line<'static> {
    let mut spans = Vec::new();
    for (panel, name) in Panel::ALL {
        let span = Span::from(format!(" {name} "));
        spans.push(if panel == screen.panel {
            span.add_modifier(Modifier::REVERSED)
        } else {
            span.dim()
        });
    }
    if screen.typing || !screen.find.is_empty() {
        let end = if screen.typing { "_" } else { "" };
        spans.push(Span::from(format!("  filter: {}{end}", screen.find)));
    }
    Line::from(spans)
}

fn keys_line(screen: &Screen) -> Line<'static> {
    let text = match (&screen.closing, &screen.note, screen.panel) {
        (Some(order), ..) => {
            return Line::from(format!("{} y/n", order.question))
                .white()
                .on_red();
        }
        (_, Some(note), _) => return Line::from(in_one_line(note.trim())).bold(),
        (.., Panel::Requests) if screen.typing => {
            "Enter apply  Esc clear  any text, or client= backend= host= path= phase="
        }
        _ if screen.typing => "Enter apply  Esc clear",
        (.., Panel::Requests) => {
            "q quit  Tab panel  / filter  Up Down select  x close  Space pause"
        }
        (.., Panel::Busiest(TopList::Client | TopList::Backend)) => {
            "q quit  Tab panel  < > rank by  / filter  Up Down select  x close  Space pause"
        }
        (.., Panel::Busiest(_)) => "q quit  Tab panel  < > rank by  / filter  Up Down  Space pause",
        _ => "q quit  Tab panel  < > sort  r reverse  / filter  Up Down scroll  Space pause",
    };
    Line::from(text).style(Style::new().add_modifier(Modifier::REVERSED))
}

/// Returns the sort order that belongs to a column of backends.
fn column_sort(column: usize) -> Option<Sort> {
    // The first column, the group, has no sort order of its own: `Sort::Name` sorts by group and
    // name.
    Sort::ALL.get(column.checked_sub(1)?).copied()
}

fn columns(panel: Panel) -> (&'static [&'static str], Vec<u16>) {
    let (heads, widths): (&[&str], &[u16]) = match panel {
        Panel::Backends => (
            &[
                "group",
                "backend",
                "state",
                "weight",
                "req/s",
                "in flight",
                "errors/s",
                "mean",
                "since",
                "reason",
            ],
            &[5, 7, 8, 6, 6, 9, 8, 8, 8, 30],
        ),
        Panel::Workers => (
            &[
                "worker",
                "state",
                "epoch",
                "req/s",
                "connections",
                "batch",
                "starved/s",
            ],
            &[6, 9, 9, 10, 12, 8, 10],
        ),
        Panel::Events => (
            &["ago", "group", "backend", "change", "source", "reason"],
            &[10, 14, 24, 18, 10, 40],
        ),
        Panel::Groups => (
            &[
                "group",
                "policy",
                "up",
                "req/s",
                "in flight",
                "errors/s",
                "",
            ],
            &[20, 26, 12, 10, 10, 10, 10],
        ),
        Panel::Shards => (&["shard", "function", "group", "keys"], &[20, 18, 24, 10]),
        Panel::Requests | Panel::Busiest(_) => (&[], &[]),
    };
    (heads, widths.to_vec())
}

/// Reports whether a backend with this status gets traffic. A backend whose health is still unknown
/// does.
pub(super) fn is_used(status: &str) -> bool {
    matches!(status, "unknown" | "up")
}

fn panel_rows(now: &Status, screen: &Screen) -> Vec<Row<'static>> {
    match screen.panel {
        Panel::Backends => screen
            .backends()
            .into_iter()
            .map(|row| backend(now, row))
            .collect(),
        Panel::Workers => workers(screen),
        Panel::Events => events(now),
        Panel::Groups => groups(now, screen),
        Panel::Shards => shards(now),
        Panel::Requests | Panel::Busiest(_) => Vec::new(),
    }
}

fn backend(now: &Status, row: &BackendRates) -> Row<'static> {
    let since = now.at_ms.saturating_sub(row.since_ms) / 1000;
    let known = if row.since_ms == 0 {
        String::new()
    } else {
        span(since)
    };
    let cells = Row::new([
        row.group.clone(),
        row.name.clone(),
        row.state.clone(),
        row.weight.to_string(),
        count(row.requests),
        row.in_flight.to_string(),
        count(row.failures),
        micros(row.mean),
        known,
        row.reason.clone(),
    ]);
    match &*row.state {
        "down" => cells.red().bold(),
        "up" => cells,
        _ => cells.dim(),
    }
}

fn workers(screen: &Screen) -> Vec<Row<'static>> {
    let each = screen.workers.iter().map(|worker| {
        Row::new([
            worker.worker.to_string(),
            worker.state.to_string(),
            worker.epoch.to_string(),
            count(worker.requests),
            worker.connections.to_string(),
            worker.batch.map_or("-".to_owned(), count),
            count(worker.starved),
        ])
    });
    each.collect()
}

fn events(now: &Status) -> Vec<Row<'static>> {
    let each = now.events.iter().map(|event| {
        let change = &event.change;
        Row::new([
            span(now.at_ms.saturating_sub(change.at_ms) / 1000),
            event.group.clone(),
            event.id.clone(),
            format!("{} -> {}", change.from, change.to),
            change.source.to_string(),
            change.reason.clone(),
        ])
    });
    each.collect()
}

fn groups(now: &Status, screen: &Screen) -> Vec<Row<'static>> {
    let each = now.groups.iter().map(|group| {
        let mine = screen.every_backend().iter();
        let mine: Vec<_> = mine.filter(|row| row.group == group.name).collect();
        let up = mine.iter().filter(|row| is_used(&row.state)).count();
        let trouble = if group.panics {
            "panic"
        } else if group.overload.is_some() {
            "overloaded"
        } else {
            ""
        };
        let row = Row::new([
            group.name.clone(),
            group.policy.as_deref().unwrap_or("removed").to_owned(),
            format!("{up} of {}", mine.len()),
            count(mine.iter().map(|row| row.requests).sum()),
            mine.iter()
                .map(|row| row.in_flight)
                .sum::<u64>()
                .to_string(),
            count(mine.iter().map(|row| row.failures).sum()),
            trouble.to_owned(),
        ]);
        let is_trouble = !trouble.is_empty() || mine.iter().any(|row| row.state == "down");
        if is_trouble { row.red().bold() } else { row }
    });
    each.collect()
}

fn shards(now: &Status) -> Vec<Row<'static>> {
    let mut rows = Vec::new();
    for rule in &now.shards {
        for part in &rule.groups {
            let name = part.name.clone().unwrap_or("rejected".to_owned());
            let share = format!("{:.2} %", 100.0 * part.share);
            rows.push(Row::new([
                rule.name.clone(),
                rule.function.to_string(),
                name,
                share,
            ]));
        }
    }
    rows
}
