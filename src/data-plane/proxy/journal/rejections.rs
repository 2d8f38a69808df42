//! The last rejected requests of each listener, and the last rejected responses of each group.

use std::collections::VecDeque;
use std::net::SocketAddr;

use weir_base::address::{UNIX, UNIX_CLIENT};
use weir_base::limits::REJECTED_KEPT_MAX;
use weir_http::{MaskedHead, masked_target};
use weir_state::RejectedMessage;

use crate::exchange::{Exchange, RejectionCause, head_limits};
use crate::transport::clock::LoopTime;

/// Maximum number of messages of all listeners and groups together; most have less than 1 KB.
const MESSAGES_MAX: usize = 128;

/// A listener keeps at most [`REJECTED_KEPT_MAX`] heads in this time. Finding the faulty byte
/// parses a head up to 16 times, so a flood of invalid requests must not get that for each.
const FLOOD_MS: u64 = 100;

/// Rejected messages, the newest first.
#[derive(Default)]
pub(crate) struct RecentRejections(VecDeque<RejectedMessage>);

impl RecentRejections {
    /// Keeps a request whose head could not be parsed, unless its listener is flooded with those.
    pub(crate) fn add_unreadable(
        &mut self,
        exchange: &Exchange,
        cause: RejectionCause,
        bytes: &[u8],
        now: LoopTime,
    ) {
        if let Some(listener) = exchange.listener()
            && !self.is_flooded(&listener.config.name, now)
        {
            let head = MaskedHead::for_request(bytes, &head_limits(&listener.config.limits));
            self.add(exchange, cause, head, now);
        }
    }

    /// Reports whether all requests that are kept for a listener were rejected a moment ago.
    fn is_flooded(&self, listener: &str, now: LoopTime) -> bool {
        let requests = self.0.iter().filter(|message| message.group.is_none());
        let mut kept = requests.filter(|message| message.listener == listener);
        kept.nth(REJECTED_KEPT_MAX - 1)
            .is_some_and(|oldest| now.unix_micros() / 1000 < oldest.at_ms + FLOOD_MS)
    }

    /// Keeps the request of an exchange or its response, whichever `cause` is about.
    #[cold]
    pub(crate) fn add(
        &mut self,
        exchange: &Exchange,
        cause: RejectionCause,
        head: MaskedHead,
        now: LoopTime,
    ) {
        let placement =
            matches!(cause, RejectionCause::Response(_)).then_some(exchange.placement());
        let [method, host, target] = exchange.log().label.strings();
        let request = format!("{} {}{}", lossy(method), lossy(host), masked_target(target));
        let listener = exchange
            .listener()
            .map(|listener| listener.config.name.to_string());
        let message = RejectedMessage {
            at_ms: now.unix_micros() / 1000,
            listener: listener.unwrap_or_default(),
            group: placement.and_then(|placement| Some(placement.group()?.name().to_string())),
            backend: placement.and_then(|placement| Some(placement.backend()?.id.to_string())),
            client: client_text(exchange.log().label.client),
            request: (!method.is_empty()).then_some(request),
            reason: cause.text().to_owned(),
            head: head.lines,
            faulty_byte: head.faulty_byte,
        };
        let mut alike = (0..self.0.len()).filter(|at| self.0[*at].has_same_origin(&message));
        let oldest = alike.nth(REJECTED_KEPT_MAX - 1);
        self.0.remove(oldest.unwrap_or(MESSAGES_MAX - 1));
        self.0.push_front(message);
    }

    pub(crate) fn to_vec(&self) -> Vec<RejectedMessage> {
        self.0.iter().cloned().collect()
    }
}

pub(crate) fn lossy(text: &[u8]) -> String {
    String::from_utf8_lossy(text).into_owned()
}

/// Formats the address of a client, with its port if that is known.
pub(crate) fn client_text(client: Option<SocketAddr>) -> String {
    match client {
        None => String::new(),
        Some(UNIX_CLIENT) => UNIX.to_owned(),
        Some(client) if client.port() == 0 => client.ip().to_canonical().to_string(),
        Some(client) => SocketAddr::new(client.ip().to_canonical(), client.port()).to_string(),
    }
}
