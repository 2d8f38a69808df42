//! Names of listeners and backends by slot, and their current load, for the writers of log lines.

use std::fmt;
use std::sync::Arc;

use imbl::Vector;
use weir_base::id::{BackendSlot, ListenerSlot};

use crate::access_log::escape;

/// Connections and requests in flight while a line is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InFlight {
    /// Client connections to all listeners.
    pub connections: u64,
    /// Client connections to this listener.
    pub for_listener: u64,
    /// Requests in flight in the group.
    pub for_group: u64,
    /// Requests in flight at the backend.
    pub for_backend: u64,
    /// Requests in the group's queue.
    pub waiting: u64,
}

/// A function that returns the connections and requests in flight for a listener and a backend.
pub type InFlightReader = Box<dyn Fn(ListenerSlot, Option<BackendSlot>) -> InFlight + Send + Sync>;

/// Names by slot, ready to be copied into a line. A clone shares them until one of both changes.
#[derive(Clone, Default)]
pub struct LogNames {
    listeners: Vector<Arc<LoggedName>>,
    backends: Vector<Arc<LoggedName>>,
    gauges: Option<Arc<InFlightReader>>,
}

/// A name as JSON members, and as plain text.
#[derive(Default)]
struct LoggedName {
    json: Box<[u8]>,
    plain: Box<[u8]>,
}

impl fmt::Debug for LogNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listeners = self.listeners.len();
        let backends = self.backends.len();
        write!(f, "LogNames({listeners} listeners, {backends} backends)")
    }
}

impl LogNames {
    /// Creates the names by slot: of listeners, and of groups with their backends.
    #[must_use]
    pub fn new<'a>(
        listeners: impl Iterator<Item = &'a str>,
        backends: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        let mut names = LogNames::default();
        for (slot, name) in (0..).map(ListenerSlot).zip(listeners) {
            names.set_listener(slot, name);
        }
        for (slot, (group, backend)) in (0..).map(BackendSlot).zip(backends) {
            names.set_backend(slot, group, backend);
        }
        names
    }

    /// Sets the name of a listener.
    pub fn set_listener(&mut self, slot: ListenerSlot, name: &str) {
        let name = LoggedName {
            json: json_members(&[(",\"listener\":\"", name)]),
            plain: join_with_slashes(&[name]),
        };
        set(&mut self.listeners, slot.index(), name);
    }

    /// Sets the name of a backend and its group.
    pub fn set_backend(&mut self, slot: BackendSlot, group: &str, backend: &str) {
        let name = LoggedName {
            json: json_members(&[(",\"group\":\"", group), (",\"backend\":\"", backend)]),
            plain: join_with_slashes(&[group, backend]),
        };
        set(&mut self.backends, slot.index(), name);
    }

    /// Adds the function that reads the connections and requests in flight.
    #[must_use]
    pub fn with_gauges(self, gauges: InFlightReader) -> Self {
        LogNames {
            gauges: Some(Arc::new(gauges)),
            ..self
        }
    }

    /// Returns the name of a listener as members of a JSON object. Empty if the slot was freed
    /// after the record was written.
    pub(super) fn listener_json(&self, slot: ListenerSlot) -> &[u8] {
        let name = self.listeners.get(slot.index());
        name.map_or(b"", |name| &name.json)
    }

    /// Returns the names of a backend and its group as members of a JSON object.
    pub(super) fn backend_json(&self, slot: BackendSlot) -> &[u8] {
        let name = self.backends.get(slot.index());
        name.map_or(b"", |name| &name.json)
    }

    /// Returns the plain name of a listener.
    #[must_use]
    pub fn listener(&self, slot: ListenerSlot) -> Option<&[u8]> {
        let name = self.listeners.get(slot.index())?;
        (!name.plain.is_empty()).then_some(&*name.plain)
    }

    /// Returns the name of a backend as `group/backend`.
    #[must_use]
    pub fn backend(&self, slot: BackendSlot) -> Option<&[u8]> {
        let name = self.backends.get(slot.index())?;
        (name.plain.len() > 1).then_some(&*name.plain)
    }

    /// Returns the connections and requests in flight now; zeros if they are not available.
    pub(super) fn figures(&self, listener: ListenerSlot, backend: Option<BackendSlot>) -> InFlight {
        let gauges = self.gauges.as_ref();
        gauges.map_or_else(InFlight::default, |gauges| gauges(listener, backend))
    }
}

fn set(names: &mut Vector<Arc<LoggedName>>, index: usize, name: LoggedName) {
    while names.len() <= index {
        names.push_back(Arc::default());
    }
    names.set(index, Arc::new(name));
}

/// Formats strings as members of a JSON object; leaves out empty ones.
fn json_members(members: &[(&str, &str)]) -> Box<[u8]> {
    let mut out = Vec::new();
    for (key, text) in members.iter().filter(|(_, text)| !text.is_empty()) {
        out.extend_from_slice(key.as_bytes());
        escape::json(&mut out, text.as_bytes());
        out.push(b'"');
    }
    out.into()
}

/// Joins strings with slashes.
fn join_with_slashes(parts: &[&str]) -> Box<[u8]> {
    let mut out = Vec::new();
    for (place, part) in parts.iter().enumerate() {
        if place > 0 {
            out.push(b'/');
        }
        escape::combined(&mut out, part.as_bytes());
    }
    out.into()
}
