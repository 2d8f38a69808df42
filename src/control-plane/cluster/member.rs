//! The identity of a node: its name, its generation, and the address it receives datagrams on.
//!
//! The name identifies the node, which may therefore return with another address. Each start of a
//! node is a new generation, and only the latest generation of a name is valid. A node that was
//! wrongly declared dead begins a new generation at once, without a new process.

use std::net::SocketAddr;
use std::sync::Arc;

use foca::Identity;

/// One generation of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    pub name: Arc<str>,
    /// The number of the generation; a later generation has a greater number. A process begins with
    /// the time of its start, in microseconds since 1970.
    pub generation: u64,
    /// The address it receives datagrams on.
    pub address: SocketAddr,
}

impl Identity for NodeIdentity {
    type Addr = Arc<str>;

    fn renew(&self) -> Option<Self> {
        Some(self.after(self.generation))
    }

    fn addr(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        (self.generation, self.address) > (other.generation, other.address)
    }
}

impl NodeIdentity {
    /// Returns the node that has run longest. It decides what only one node may decide.
    pub fn oldest<'n>(
        me: &'n NodeIdentity,
        others: impl Iterator<Item = &'n NodeIdentity>,
    ) -> &'n NodeIdentity {
        let all = others.chain([me]);
        all.min_by_key(|node| (node.generation, &node.name))
            .unwrap_or(me)
    }

    /// Returns the same node in a generation after `generation`.
    pub(super) fn after(&self, generation: u64) -> NodeIdentity {
        NodeIdentity {
            generation: generation.saturating_add(1),
            ..self.clone()
        }
    }
}
