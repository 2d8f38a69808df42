//! `group.policy` and `[group.adaptive]`: how a backend is chosen.

use std::time::Duration;

use crate::reader::fields::{HOUR, MILLISECOND, SECOND};
use crate::reader::macros::{choices, section};

choices! {
    pub enum PolicyKind {
        /// In turn, by weight and evenly spread: the weights 5, 1 and 1 give a a b a c a a. Each
        /// worker has its own sequence. Weights whose cycle is longer than 4096 turns are rounded,
        /// with a warning.
        RoundRobin = "round_robin" | "roundrobin" | "static-rr" | "weighted_round_robin",
        /// At random, by weight.
        Random = "random",
        /// The backend with the fewest requests in flight relative to its weight, over all workers;
        /// idle backends take turns by weight. In a group of more than 16 backends, 8 that are
        /// spread over the group are compared.
        LeastConnections = "least_connections"
            | "leastconn" | "least_conn" | "weighted_least_connections",
        /// Of a few backends drawn at random by weight (see choices), the one with the fewest
        /// requests in flight relative to its weight. The best choice for large groups.
        LeastRequest = "least_request",
        /// Of two backends drawn at random by weight, the one with the lower product of response
        /// time and requests in flight. A slow response counts at once, and is forgotten within
        /// about 10 seconds.
        PeakEwma = "peak_ewma",
        /// The backend with the lowest product of response time and requests in flight (over all
        /// workers, relative to its weight). In a group of up to 16 backends all are compared, in a
        /// larger one 7 drawn at random. Backends that are slow or that fail fast get less traffic.
        /// Equal ones take turns by weight, and so do TCP connections, which have no response time.
        Adaptive = "adaptive",
        /// By a hash of the client's address (or see hash_on), with the most even shares. If the
        /// backend drains, is full or was already tried, the hashing policies take the next one, in
        /// an order that is the same on all nodes.
        Maglev = "maglev" | "ip_hash" | "source",
        /// The same with a ketama ring; shares are less even.
        RingHash = "ring_hash",
        /// The same with rendezvous hashing: when a backend leaves, only its own clients move.
        Rendezvous = "rendezvous",
    }
}

impl PolicyKind {
    /// Reports whether the policy selects backends by a hash of a key.
    #[must_use]
    pub fn needs_key(self) -> bool {
        matches!(
            self,
            PolicyKind::Maglev | PolicyKind::Rendezvous | PolicyKind::RingHash
        )
    }
}

section! {
    /// Settings of "adaptive", all optional.
    #[derive(Copy)]
    pub struct Adaptive {
        /// Number of backends compared for each request; in a group of up to 16 all are compared.
        choices: u8 = 7, in 2..=16;
        /// How long a backend is remembered as slow or fast: the time constant with which its
        /// measurements decay towards the average of its group. A slow backend is tried again after
        /// a few times this value. If responses are rare the time constant is longer: the time a
        /// backend takes for fifty responses, but at most six times this value.
        decay: Duration = 5 * SECOND, in MILLISECOND..=HOUR;
        /// How much slower or faster than average, in percent, a backend may be and still count as
        /// average. Among equal backends the differences are noise, and following them makes queues
        /// longer. With less than one request in flight per backend the tolerance is smaller, down
        /// to a third.
        latency_tolerance_percent: u16 = 30, in 0..=1000;
        /// A failure (as in [group.outlier], and status 429) counts as a response that took this
        /// many times the average.
        failure_penalty: u16 = 20, in 1..=1000;
        /// Number of nodes that send to the same backends. Each node sees only its own requests in
        /// flight, and assumes that the others have as many.
        nodes: u16 = 1, in 1..=1000;
    }
}
