//! What `weir explain` predicts for a request, to be compared with the response of the worker.

use weir_balance::table::Table;
use weir_planner::explain::{HypotheticalRequest, RouteOutcome, explain_destination};

use super::client::Record;
use super::settings::listener_address;
use super::table::Transport;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Prediction {
    /// The request goes to a group.
    Forwarded,
    /// weir itself responds with this status.
    Status(u16),
    /// A shard rule rejects the request; the status depends on the reason.
    RejectedKey,
}

pub(super) fn predict(table: &Table, record: &Record) -> Prediction {
    let transport = record.role.transport;
    let address = Some(listener_address(transport));
    let mut listeners = table.listeners.iter().flatten();
    let listener = listeners
        .find(|listener| listener.address.socket_addr() == address)
        .unwrap();
    let sent = &record.request;
    let is_secure = transport != Transport::Plain;
    let request = HypotheticalRequest {
        method: sent.method().to_owned(),
        host: sent.field("host").unwrap().to_owned(),
        target: sent.target().to_owned(),
        fields: sent.fields.clone(),
        client: Some(record.address),
        body: sent.body.clone(),
        server_name: is_secure.then(|| record.role.persona.server_name.to_owned()),
        is_secure,
        ..HypotheticalRequest::default()
    };
    let explanation = explain_destination(table, listener, &request, 0);
    match explanation.outcome {
        RouteOutcome::Group(_) => Prediction::Forwarded,
        RouteOutcome::Rejected(_) => Prediction::RejectedKey,
        RouteOutcome::Local => Prediction::Status(explanation.response.unwrap().0),
        RouteOutcome::Ambiguous => Prediction::Status(400),
        RouteOutcome::Denied => Prediction::Status(403),
        RouteOutcome::NoRoute => Prediction::Status(404),
        RouteOutcome::Misdirected => Prediction::Status(421),
    }
}
