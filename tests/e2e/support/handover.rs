//! A shard rule whose keys all belong to one group, and the address of a future second owner.

use serde_json::{Value, json};

use super::port::Port;
use super::{Proxy, Settings, Upstream};

/// A proxy with the shard rule `s`, whose keys belong to the group `old`.
pub struct World {
    pub proxy: Proxy,
    pub old: Upstream,
    /// The reserved address where a test can start the backend of the group `new`.
    pub place: Port,
}

impl World {
    /// Starts the proxy with a listener of this name and protocol, and with this rule.
    pub fn start((name, protocol): (&str, &'static str), rule: &str, old: Upstream) -> World {
        let place = Port::fresh();
        let settings = Settings::new()
            .listener(name, protocol)
            .with("shard", "\"s\"")
            .shard(rule)
            .group("old", &[&old])
            .group("new", &[])
            .backend(&format!("address = \"{}\"", place.address()))
            .ejecting_nobody()
            .without_queue();
        World {
            proxy: settings.start(),
            old,
            place,
        }
    }

    /// Returns the progress of the rule's handover.
    pub fn progress(&self) -> Value {
        let target = "/v1/shards/s/handover";
        self.proxy.api().get(target).expect(200)
    }

    /// Returns the progress, after asserting that the previous owner served the one request so far
    /// for a moved key.
    #[track_caller]
    pub fn one_was_taken_by_the_previous(&self) -> Value {
        let progress = self.progress();
        assert_eq!(
            (
                &progress["open"],
                &progress["requests_moved"],
                &progress["requests_to_previous"]
            ),
            (&json!(true), &json!(1), &json!(1)),
            "{progress}"
        );
        progress
    }
}
