//! The documents are correct: the manual works, and its reference is current.

#![allow(
    clippy::unwrap_used,
    reason = "a test fails by panicking, helpers of tests included"
)]

mod manual;
mod reference;
