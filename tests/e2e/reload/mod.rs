//! Configuration changes and shutdown under traffic.

mod draining;
mod rejected;
mod swapping;
