//! Placement: from the hash of a key to a member, the same on every node, build and run.
//!
//! A placement is a pure function of the keys and weights of its members, not of their order, so
//! nodes that learn of changes in different orders still agree. For the same reason it uses no
//! hasher of the standard library, and no floating-point function whose result may differ between
//! machines. The control thread builds it and every worker reads it; a lookup allocates nothing.
//!
//! Besides its first choice, each placement offers all members in order of preference, so that all
//! nodes make the same second choice if a member is full, draining or already tried.

pub mod bounded;
mod cache;
mod candidates;
mod jump;
mod key;
mod log2;
mod maglev;
mod members;
mod placement;
mod rendezvous;
mod ring;
mod rows;
mod table;
#[cfg(test)]
mod tests;

pub use cache::PlacementCache;
pub use jump::Jump;
pub use key::hash_key;
pub use maglev::Maglev;
pub use members::Member;
pub use placement::{Candidates, HashAlgorithm, MemberPlacement};
pub use rendezvous::Rendezvous;
pub use ring::Ring;
