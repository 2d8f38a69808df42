//! Unix sockets instead of ports.

mod backends;
mod listeners;
