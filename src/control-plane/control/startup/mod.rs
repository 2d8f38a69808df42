//! Starts a node: its first configuration, the files that it names, and the control thread.

pub mod bootstrap;
pub mod first_document;
pub mod named_files;
pub mod setup;
pub(crate) mod starting;
