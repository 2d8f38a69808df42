//! Backend health: what weir detects itself, what is reported to it, and how it reacts.

mod active;
mod agents;
mod breakers;
mod draining;
mod heartbeats;
mod one_of_three;
mod passive;
mod retries;
mod verdicts;

use serde_json::Value;

use crate::support::{Proxy, eventually};

/// Returns the health of the backend with this ID.
fn thought_of(proxy: &Proxy, id: &str) -> Value {
    let shown = proxy.api().get(&format!("/v1/backends/{id}"));
    shown.expect(200)["items"][0].clone()
}

/// Returns what a source says about a backend.
fn said_by(thought: &Value, source: &str) -> Value {
    let sources = thought["sources"].as_array().expect("a list");
    let found = sources.iter().find(|known| known["source"] == source);
    found.expect(source)["says"].clone()
}

/// Waits until the backend has this state.
#[track_caller]
fn becomes(proxy: &Proxy, id: &str, status: &str) {
    let what = format!("{id} is {status}");
    eventually(&what, || thought_of(proxy, id)["status"] == status);
}
