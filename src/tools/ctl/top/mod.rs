//! `weir top`: shows the current activity of a node in a terminal.
//!
//! It fetches the same totals as the dashboard (`/v1/status`) once per interval, and shows the
//! difference of two responses. Requests are sent by a separate thread, so that a node that does
//! not respond does not block the keyboard.

mod draw;
mod live;
mod rates;
mod screen;

use std::io::{self, IsTerminal as _};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TryRecvError, sync_channel};
use std::thread;
use std::time::Duration;

use axum::http::Method;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use serde::de::DeserializeOwned;
use serde_json::Value;
use weir_cli::{NodeOptions, Top};
use weir_state::Status;

use self::live::{CloseOrder, LiveLists, LiveQueries};
use self::screen::{After, Screen};
use super::client::{ApiReply, ApiRequest, ask};
use super::request::with_query;
use super::show::live::closed;
use super::show::rejection;
use super::{CtlExit, complain, failed};

/// Maximum delay between a response and its display.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A result of the polling thread.
enum Polled {
    Status(Result<Box<Status>, String>),
    Live(Result<Box<LiveLists>, String>),
    /// The result of closing connections, in words.
    Closed(String),
}

/// An order for the polling thread.
enum PollOrder {
    Close(CloseOrder),
    /// Use these queries from now on.
    Query(LiveQueries),
}

/// Shows a node until the user quits.
#[must_use]
pub fn run(top: &Top) -> CtlExit {
    if !io::stdout().is_terminal() {
        let text = "weir top needs a terminal; use weir ctl status instead";
        return failed(&io::Error::other(text));
    }
    // The first response is awaited here, so that a wrong address or token is reported as usual.
    let first = match fetch(&top.node) {
        Ok(first) => first,
        Err(error) => {
            complain(&error);
            return CtlExit::Rejected;
        }
    };
    let interval = Duration::from_millis(u64::from(top.interval_ms));
    let mut screen = Screen::new();
    screen.take(Ok(first));
    let (responses, orders) = start_polling(top.node.clone(), interval, screen.queries());
    let mut terminal = ratatui::init();
    let shown = show(&mut terminal, &mut screen, &responses, &orders);
    ratatui::restore();
    drop(orders);
    match shown {
        Ok(()) => CtlExit::Done,
        Err(error) => failed(&error),
    }
}

/// Starts a thread that polls the node once per interval until the returned sender is dropped.
fn start_polling(
    node: NodeOptions,
    interval: Duration,
    mut queries: LiveQueries,
) -> (Receiver<Polled>, SyncSender<PollOrder>) {
    let (sender, responses) = sync_channel(2);
    let (orders, ordered) = sync_channel(16);
    thread::spawn(move || {
        while sender
            .send(Polled::Live(fetch_live(&node, &queries)))
            .is_ok()
        {
            let polled = match ordered.recv_timeout(interval) {
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => Polled::Status(fetch(&node).map(Box::new)),
                Ok(PollOrder::Query(next)) => {
                    queries = next;
                    continue;
                }
                Ok(PollOrder::Close(order)) => {
                    let result = call(&node, "/v1/connections/close", Some(order.conditions));
                    Polled::Closed(result.map_or_else(|error| error, |response| closed(&response)))
                }
            };
            let _ = sender.send(polled);
        }
    });
    (responses, orders)
}

/// Fetches the status once.
fn fetch(node: &NodeOptions) -> Result<Status, String> {
    call(node, "/v1/status?backends", None)
}

fn fetch_live(node: &NodeOptions, queries: &LiveQueries) -> Result<Box<LiveLists>, String> {
    Ok(Box::new(LiveLists {
        requests: call(node, &with_query("/v1/requests", &queries.requests), None)?,
        busiest: call(node, &with_query("/v1/top", &queries.busiest), None)?,
    }))
}

/// Sends a GET request, or a POST if there is a body.
fn call<T: DeserializeOwned>(
    node: &NodeOptions,
    target: &str,
    body: Option<Value>,
) -> Result<T, String> {
    let request = ApiRequest {
        method: if body.is_some() {
            Method::POST
        } else {
            Method::GET
        },
        target: target.to_owned(),
        body,
        if_epoch: None,
        creates: false,
    };
    let ApiReply { done, status, body } = ask(node, &request).map_err(|error| error.to_string())?;
    if done {
        T::deserialize(body)
            .map_err(|error| format!("the node runs another version of weir: {error}"))
    } else {
        Err(rejection(status, &body))
    }
}

fn show(
    terminal: &mut DefaultTerminal,
    screen: &mut Screen,
    responses: &Receiver<Polled>,
    orders: &SyncSender<PollOrder>,
) -> io::Result<()> {
    let mut queries = screen.queries();
    loop {
        terminal.draw(|frame| draw::all(frame, screen))?;
        if queries != screen.queries()
            && orders.try_send(PollOrder::Query(screen.queries())).is_ok()
        {
            queries = screen.queries();
        }
        let mut is_new = false;
        while !is_new {
            if event::poll(LOOK_EVERY)? {
                is_new = true;
                if let Event::Key(key) = event::read()?
                    && key.kind != KeyEventKind::Release
                {
                    match screen.press(key) {
                        After::Close(order) => {
                            if orders.try_send(PollOrder::Close(order)).is_err() {
                                screen.note = Some("the node does not respond".to_owned());
                            }
                        }
                        After::Leave => return Ok(()),
                        After::Stay => {}
                    }
                }
            }
            match responses.try_recv() {
                Ok(Polled::Status(status)) => screen.take(status.map(|status| *status)),
                Ok(Polled::Live(lists)) => screen.take_live(lists.map(|lists| *lists)),
                Ok(Polled::Closed(note)) => screen.note = Some(note),
                Err(TryRecvError::Empty) => continue,
                Err(TryRecvError::Disconnected) => {
                    return Err(io::Error::other("the polling thread stopped"));
                }
            }
            is_new = true;
        }
    }
}
