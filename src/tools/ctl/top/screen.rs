//! The state of the screen, and the effect of keys. Pure: responses and keys in, state out.

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use serde_json::Value;
use strum::VariantArray;
use weir_state::{RankBy, Status, TrafficSample, Worker};

use super::panels::{self, BACKEND_ORDERS, CloseOrder, Panel};

/// Number of rates kept for the throughput graph.
const HISTORY_MAX: usize = 300;

/// The responses that are shown with every panel.
#[derive(Default)]
pub(super) struct NodeOverview {
    pub(super) status: Status,
    pub(super) traffic: Option<TrafficSample>,
}

/// The result of a key press.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum After {
    Close(CloseOrder),
    Leave,
    Stay,
}

#[derive(Default)]
pub(super) struct Screen {
    pub(super) now: NodeOverview,
    /// The previous status of the same process.
    before: Option<Status>,
    pub(super) history: Vec<u64>,
    pub(super) panel: Panel,
    /// The response to the query of the panel, or its error.
    pub(super) list: Option<Result<Value, String>>,
    /// A position in [`BACKEND_ORDERS`].
    pub(super) order: usize,
    pub(super) reversed: bool,
    pub(super) rank_by: RankBy,
    pub(super) paused: bool,
    /// The filter for rows, and whether it is being typed.
    pub(super) find: String,
    pub(super) typing: bool,
    pub(super) selected: usize,
    /// The error of the last request for `now`, if it failed.
    pub(super) trouble: Option<String>,
    /// The connections to close, until the user has confirmed.
    pub(super) closing: Option<CloseOrder>,
    /// The result of closing them, until the next key.
    pub(super) note: Option<String>,
}

impl Screen {
    /// Applies the responses or an error of the node.
    pub(super) fn take(&mut self, response: Result<NodeOverview, String>) {
        self.trouble = response.as_ref().err().map(|error| error.trim().to_owned());
        if let Ok(now) = response
            && !self.paused
        {
            if self.history.len() == HISTORY_MAX {
                self.history.remove(0);
            }
            let requests = now.traffic.as_ref().map_or(0.0, |traffic| traffic.requests);
            self.history.push(requests as u64);
            let before = std::mem::replace(&mut self.now, now).status;
            self.before = (before.node.pid == self.now.status.node.pid).then_some(before);
        }
    }

    /// Applies the list of a panel, unless the user has turned to another one.
    pub(super) fn take_list(&mut self, panel: Panel, list: Result<Value, String>) {
        let is_frozen = self.list.is_some() && (self.paused || self.closing.is_some());
        if panel == self.panel && !is_frozen {
            self.list = Some(list);
        }
    }

    /// Returns the growth per second of a total in the status.
    pub(super) fn rate(&self, total: impl Fn(&Status) -> f64) -> f64 {
        let now = &self.now.status;
        self.before.as_ref().map_or(0.0, |before| {
            let millis = now.at_ms.saturating_sub(before.at_ms).max(1);
            (total(now) - total(before)).max(0.0) * 1e3 / millis as f64
        })
    }

    pub(super) fn worker_rate(&self, position: usize, counter: fn(&Worker) -> u64) -> f64 {
        self.rate(|status| status.workers.get(position).map_or(0, counter) as f64)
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
            KeyCode::Char('x') => {
                let rows = panels::table(self).into_iter().flat_map(|table| table.rows);
                self.closing = rows.map(|row| row.close).nth(self.selected).flatten();
            }
            KeyCode::Char('r') => self.reversed = !self.reversed,
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Char(' ') => self.paused = !self.paused,
            KeyCode::Down => self.selected = self.selected.saturating_add(1),
            KeyCode::Up => self.selected = self.selected.saturating_sub(1),
            KeyCode::PageDown => self.selected = self.selected.saturating_add(20),
            KeyCode::PageUp => self.selected = self.selected.saturating_sub(20),
            KeyCode::Home => self.selected = 0,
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
        self.selected = 0;
    }

    fn turn_to(&mut self, steps: usize) {
        let panels = Panel::ALL;
        let place = panels.iter().position(|(panel, _)| *panel == self.panel);
        self.panel = panels[(place.unwrap_or(0) + steps) % panels.len()].0;
        self.list = None;
        self.selected = 0;
    }

    fn sort_by(&mut self, is_next: bool) {
        let moved = |place, length| (place + if is_next { 1 } else { length - 1 }) % length;
        match self.panel {
            Panel::Busiest(_) => {
                let all = RankBy::VARIANTS;
                self.rank_by = all[moved(self.rank_by as usize, all.len())];
            }
            _ => self.order = moved(self.order, BACKEND_ORDERS.len()),
        }
        self.selected = 0;
    }
}

#[cfg(test)]
mod tests;
