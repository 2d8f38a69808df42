//! The protocol, through all interleavings of its two threads.

mod model;
