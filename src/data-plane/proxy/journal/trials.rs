//! Counts the requests of a site on trial for the judge, for both kinds of clients.

use std::fmt::Write as _;

use weir_base::fault::Fault;
use weir_base::slab::Key;
use weir_config::{is_trial_name, original_name};
use weir_http::RequestHead;
use weir_telemetry::outcome::OutcomeKind;
use weir_trial::{JudgedRequest, LiveTrial};

use crate::exchange::Exchange;

/// Number of requests on trial whose lines a worker keeps.
const LINES_MAX: usize = 1024;

/// Maximum length of such a line, in bytes.
const LINE_BYTES_MAX: usize = 160;

/// The method, host and path of recent requests on trial, for examples. They are not kept in the
/// exchanges, which would be larger without a trial, too.
#[derive(Default)]
pub(crate) struct TrialRequests {
    /// Each with the connection of its client, whose index decides the position.
    request_lines: Vec<(Option<Key>, Vec<u8>)>,
}

impl TrialRequests {
    /// Counts an exchange for its site and its group, if they are compared.
    #[cold]
    pub(crate) fn count(
        &self,
        trial: &LiveTrial,
        exchange: &Exchange,
        result: OutcomeKind,
        now_micros: u64,
    ) {
        let (Some(site), Some(client)) = (exchange.site(), exchange.log().label.client) else {
            return;
        };
        let (Some(for_site), Some(cell)) = (
            trial.sites.get(original_name(site.name())),
            trial.split.client_cell(client.ip()),
        ) else {
            return;
        };
        // Before the trial was opened, clients on trial were served by the current site.
        let is_as_split = cell.is_on_trial() == is_trial_name(site.name());
        if !is_as_split || !trial.is_open() || exchange.is_detached() {
            return;
        }
        // The time of a download or a tunnel says nothing about a change.
        let times = exchange.summary().times;
        let micros = times.until_response(now_micros).saturating_sub(times.head);
        let request = JudgedRequest { result, micros };
        let group = exchange.placement().group();
        let for_group = group.and_then(|group| trial.groups.get(original_name(group.name())));
        for tally in [for_site].into_iter().chain(for_group) {
            tally.count(cell, request, || self.describe(exchange, request));
        }
    }

    /// Keeps the line of a request, without its query, which may have secrets.
    pub(crate) fn remember(&mut self, client: Key, head: &RequestHead<'_, '_>) {
        self.request_lines.resize_with(LINES_MAX, Default::default);
        let (owner, line) = &mut self.request_lines[client.index() as usize % LINES_MAX];
        *owner = Some(client);
        line.clear();
        let words: [&[u8]; 4] = [head.method_text(), b" ", head.host(), head.path()];
        line.extend(words.into_iter().flatten().take(LINE_BYTES_MAX));
    }

    /// Returns a line such as `GET shop.example.org/cart: 502 from green/g1 after 3 ms`.
    fn describe(&self, exchange: &Exchange, request: JudgedRequest) -> String {
        let kept = self
            .request_lines
            .get(exchange.client().index() as usize % LINES_MAX);
        let line = match kept {
            Some((owner, line)) if *owner == Some(exchange.client()) => &line[..],
            _ => b"a request",
        };
        let mut text = match effective_status(exchange) {
            0 => format!("{}: no response", line.escape_ascii()),
            status => format!("{}: {status}", line.escape_ascii()),
        };
        if let Some(fault) = exchange.summary().fault {
            let _ = write!(text, " ({})", fault.name());
        }
        let placement = exchange.placement();
        if let (Some(group), Some(backend)) = (placement.group(), placement.backend()) {
            let _ = write!(text, " from {}/{}", group.name(), backend.id);
        }
        let _ = write!(text, " after {} ms", request.micros / 1000);
        text
    }
}

/// Returns the status of a response; for a gRPC call, the one that corresponds to its result.
fn effective_status(exchange: &Exchange) -> u16 {
    let summary = exchange.summary();
    if summary.fault == Some(Fault::Moved) {
        return summary.status;
    }
    summary.call_status.unwrap_or(summary.status)
}
