//! The state of the screen, and the effect of keys. Pure: responses and keys in, state out.

use std::cmp::Ordering;

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use strum::VariantArray;
use weir_cli::TopList;
use weir_state::{AttentionItem, RankBy, Status};

use super::live::{self, CloseOrder, LiveLists, LiveQueries};
use super::rates::{self, BackendRates, NodeRates, WorkerRates};

/// Number of rates kept for the throughput graph.
const HISTORY_MAX: usize = 300;

/// The content of the lower part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Panel {
    Backends,
    Workers,
    Events,
    Groups,
    Shards,
    Requests,
    Busiest(TopList),
}

impl Panel {
    pub(super) const ALL: [(Panel, &'static str); 10] = [
        (Panel::Backends, "backends"),
        (Panel::Requests, "requests"),
        (Panel::Busiest(TopList::Client), "clients"),
        (Panel::Busiest(TopList::Path), "paths"),
        (Panel::Busiest(TopList::Host), "hosts"),
        (Panel::Busiest(TopList::Backend), "top backends"),
        (Panel::Groups, "groups"),
        (Panel::Workers, "workers"),
        (Panel::Shards, "shards"),
        (Panel::Events, "events"),
    ];

    /// Reports whether the panel shows [`LiveLists`], and has a selected row.
    pub(super) fn is_live(self) -> bool {
        matches!(self, Panel::Requests | Panel::Busiest(_))
    }
}

/// The sort order of backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sort {
    Failures,
    InFlight,
    Mean,
    Name,
    Requests,
    State,
    Weight,
}

impl Sort {
    /// In the order of the columns.
    pub(super) const ALL: [Sort; 7] = [
        Sort::Name,
        Sort::State,
        Sort::Weight,
        Sort::Requests,
        Sort::InFlight,
        Sort::Failures,
        Sort::Mean,
    ];

    fn compare(self, a: &BackendRates, b: &BackendRates) -> Ordering {
        match self {
            Sort::Failures => b.failures.total_cmp(&a.failures),
            Sort::InFlight => b.in_flight.cmp(&a.in_flight),
            Sort::Mean => {
                let a = a.mean.unwrap_or(-1.0);
                let b = b.mean.unwrap_or(-1.0);
                b.total_cmp(&a)
            }
            Sort::Name => Ordering::Equal,
            Sort::Requests => b.requests.total_cmp(&a.requests),
            Sort::State => rank(&a.state).cmp(&rank(&b.state)),
            Sort::Weight => b.weight.cmp(&a.weight),
        }
        .then_with(|| (&a.group, &a.name).cmp(&(&b.group, &b.name)))
    }
}

/// Returns the sort rank of a state, the worst first.
fn rank(state: &str) -> usize {
    let order = ["down", "maint", "drain"];
    let place = order.iter().position(|known| *known == state);
    place.unwrap_or(order.len())
}

/// The result of a key press.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum After {
    Close(CloseOrder),
    Leave,
    Stay,
}

pub(super) struct Screen {
    pub(super) now: Option<Status>,
    pub(super) rates: Option<NodeRates>,
    pub(super) history: Vec<f64>,
    pub(super) workers: Vec<WorkerRates>,
    all: Vec<BackendRates>,
    pub(super) panel: Panel,
    pub(super) sort: Sort,
    pub(super) reversed: bool,
    pub(super) paused: bool,
    /// The filter for names, and whether it is being typed.
    pub(super) find: String,
    pub(super) typing: bool,
    /// First visible line of the panel; of a live panel, the selected one.
    pub(super) top: usize,
    /// The error of the last request, if it failed.
    pub(super) trouble: Option<String>,
    pub(super) live: LiveLists,
    /// The error of the last request for `live`, if it failed.
    pub(super) live_trouble: Option<String>,
    rank_by: RankBy,
    /// The connections to close, until the user has confirmed.
    pub(super) closing: Option<CloseOrder>,
    /// The result of closing them, until the next key.
    pub(super) note: Option<String>,
}

impl Screen {
    pub(super) fn new() -> Screen {
        Screen {
            now: None,
            rates: None,
            history: Vec::new(),
            workers: Vec::new(),
            all: Vec::new(),
            panel: Panel::Backends,
            sort: Sort::Requests,
            reversed: false,
            paused: false,
            find: String::new(),
            typing: false,
            top: 0,
            trouble: None,
            live: LiveLists::default(),
            live_trouble: None,
            rank_by: RankBy::default(),
            closing: None,
            note: None,
        }
    }

    /// Applies a response or an error of the node.
    pub(super) fn take(&mut self, response: Result<Status, String>) {
        let response = match response {
            Ok(response) => response,
            Err(trouble) => {
                self.trouble = Some(trouble.trim().to_owned());
                return;
            }
        };
        self.trouble = None;
        if self.paused {
            return;
        }
        let before = self.now.as_ref();
        self.rates = before.and_then(|before| rates::whole(&response, before));
        self.all = rates::backends(&response, before);
        self.workers = rates::workers(&response, before);
        if let Some(rates) = &self.rates {
            if self.history.len() == HISTORY_MAX {
                self.history.remove(0);
            }
            self.history.push(rates.requests);
        }
        self.now = Some(response);
    }

    /// Applies the lists of the live panels, or the error of their request.
    pub(super) fn take_live(&mut self, lists: Result<LiveLists, String>) {
        match lists {
            Ok(_) if self.paused || self.closing.is_some() => {}
            Ok(lists) => (self.live, self.live_trouble) = (lists, None),
            Err(trouble) => self.live_trouble = Some(trouble.trim().to_owned()),
        }
    }

    pub(super) fn queries(&self) -> LiveQueries {
        LiveQueries::new(if self.typing { "" } else { &self.find }, self.rank_by)
    }

    pub(super) fn attention(&self) -> &[AttentionItem] {
        self.now.as_ref().map_or(&[], |now| &now.attention)
    }

    /// Returns all backends, ignoring the filter.
    pub(super) fn every_backend(&self) -> &[BackendRates] {
        &self.all
    }

    /// Returns the backends that match the filter, sorted.
    pub(super) fn backends(&self) -> Vec<&BackendRates> {
        let find = self.find.to_lowercase();
        let mut found: Vec<&BackendRates> = self
            .all
            .iter()
            .filter(|row| {
                let name = format!("{} {} {}", row.group, row.name, row.state);
                name.to_lowercase().contains(&find)
            })
            .collect();
        found.sort_by(|a, b| {
            let order = self.sort.compare(a, b);
            if self.reversed {
                order.reverse()
            } else {
                order
            }
        });
        // They get few requests, and would otherwise be below the screen.
        if self.sort == Sort::Requests && !self.reversed {
            found.sort_by_key(|row| !row.is_impaired);
        }
        found
    }

    pub(super) fn press(&mut self, key: KeyEvent) -> After {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return After::Leave;
        }
        self.note = None;
        if let Some(order) = self.closing.take() {
            return match key.code {
                KeyCode::Char('y') => After::Close(order),
                _ => After::Stay,
            };
        }
        if self.typing {
            self.type_in(key.code);
            return After::Stay;
        }
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return After::Leave,
            KeyCode::Tab => self.turn_to(1),
            KeyCode::BackTab => self.turn_to(Panel::ALL.len() - 1),
            KeyCode::Char('>') | KeyCode::Right => self.sort_by(true),
            KeyCode::Char('<') | KeyCode::Left => self.sort_by(false),
            KeyCode::Char('x') if self.panel.is_live() => self.closing = live::selected(self),
            KeyCode::Char('r') => self.reversed = !self.reversed,
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Char(' ') => self.paused = !self.paused,
            KeyCode::Down => self.top = self.top.saturating_add(1),
            KeyCode::Up => self.top = self.top.saturating_sub(1),
            KeyCode::PageDown => self.top = self.top.saturating_add(20),
            KeyCode::PageUp => self.top = self.top.saturating_sub(20),
            KeyCode::Home => self.top = 0,
            _ => {}
        }
        After::Stay
    }

    fn type_in(&mut self, code: KeyCode) {
        match code {
            KeyCode::Enter => self.typing = false,
            KeyCode::Esc => {
                self.typing = false;
                self.find.clear();
            }
            KeyCode::Backspace => {
                self.find.pop();
            }
            KeyCode::Char(letter) if self.find.len() < 64 => self.find.push(letter),
            _ => {}
        }
        self.top = 0;
    }

    fn turn_to(&mut self, steps: usize) {
        let panels = Panel::ALL;
        let place = panels.iter().position(|(panel, _)| *panel == self.panel);
        self.panel = panels[(place.unwrap_or(0) + steps) % panels.len()].0;
        self.top = 0;
    }

    fn sort_by(&mut self, is_next: bool) {
        match self.panel {
            Panel::Busiest(_) => self.rank_by = neighbour(RankBy::VARIANTS, self.rank_by, is_next),
            _ => self.sort = neighbour(&Sort::ALL, self.sort, is_next),
        }
        self.top = 0;
    }
}

/// Returns the item after or before `current`; the first follows the last.
fn neighbour<T: Copy + PartialEq>(all: &[T], current: T, is_next: bool) -> T {
    let place = all
        .iter()
        .position(|candidate| *candidate == current)
        .unwrap_or(0);
    all[(place + if is_next { 1 } else { all.len() - 1 }) % all.len()]
}

#[cfg(test)]
mod tests;
