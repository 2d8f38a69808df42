//! This version reads what releases have written. README.md describes the files.

mod api;
mod config;
mod store;
mod upgrade;
