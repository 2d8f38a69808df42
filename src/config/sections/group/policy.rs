//! `group.policy` and `[group.adaptive]`: how a backend is chosen.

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
        /// Like "least_connections", but idle WebSockets, long polls and other old requests do not
        /// count, and a backend that is slower or returns more errors (4xx too) than the others
        /// gets less traffic. Equal backends take turns by weight, and so do TCP connections. In a
        /// group of up to 16 backends all are compared, in a larger one 7 drawn at random.
        Adaptive = "adaptive",
        /// By a hash of the client's address (or see hash_on), with the most even shares. If the
        /// backend drains, is full or was already tried, the hashing policies take the next one, in
        /// an order that is the same on all nodes.
        Maglev = "maglev" | "ip_hash" | "source",
        /// The same with a ketama ring; shares are less even.
        RingHash = "ring_hash",
        /// The same with rendezvous hashing: when a backend leaves, only its own clients move.
        Rendezvous = "rendezvous",
        /// Requests whose JSON bodies begin alike go to the same backend, unless it is much busier
        /// than the others. For servers that keep what they have computed of recent requests, such
        /// as those of language models; see [group.prefix]. Other requests, and TCP connections, go
        /// by "least_connections".
        Prefix = "prefix",
        /// One backend at a time: the first that passes its check, in the order of the
        /// configuration, with backups last. Before another takes over, weir closes the connections
        /// to the previous one. A full or slow backend is never bypassed. See also failback.
        Failover = "failover",
    }
}

impl PolicyKind {
    /// Returns the policies that spread traffic over several backends.
    pub fn balancing() -> impl Iterator<Item = PolicyKind> {
        let all = PolicyKind::ALL.iter().copied();
        all.filter(|kind| *kind != PolicyKind::Failover)
    }

    /// Returns the default of `choices` in a group with this policy.
    #[must_use]
    pub fn default_choices(self) -> u8 {
        match self {
            PolicyKind::Adaptive => 7,
            _ => 2,
        }
    }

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
        /// Number of nodes that send to the same backends. Each node sees only its own requests in
        /// flight, and assumes that the others have as many.
        nodes: u16 = 1, in 1..=1000;
    }
}
