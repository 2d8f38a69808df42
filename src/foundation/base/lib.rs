//! Layer 0: the basic types that every other module uses. Depends on no clock, no socket and no
//! other module of weir.

pub mod address;
pub mod client;
pub mod cold;
pub mod connection_id;
pub mod counted_request;
pub mod datagram;
pub mod decision;
pub mod drain;
pub mod epoch;
pub mod fault;
pub mod hex;
pub mod http_version;
pub mod id;
pub mod key_load;
pub mod limits;
pub mod log_template;
pub mod slab;
pub mod splitmix;
pub mod text;
pub mod time;
pub mod tls_suite;
pub mod trace;

/// Time since an origin that the caller has chosen once. It never decreases.
pub type Moment = std::time::Duration;
