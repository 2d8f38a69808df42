//! HTTP/3 without QUIC (RFC 9114): the bytes of a stream in, an HTTP/1.1 request out, and the
//! response back again.
//!
//! Heads are checked and written by the code of [`h2`](crate::h2), so both have the same rules
//! against request smuggling and the same abuse budget. Decisions and limits are in the README
//! beside `http`.

pub mod client;
mod control;
mod frame;
#[cfg(test)]
pub(crate) mod fuzz;
mod qpack;
mod request;
mod response;
mod session;
mod static_table;

pub use control::UnidirectionalReader;
pub use frame::{Http3Code, Http3Error};
pub use request::{RequestContext, RequestReader};
pub use response::ResponseWriter;
pub use session::Http3Session;

#[cfg(test)]
mod tests;
