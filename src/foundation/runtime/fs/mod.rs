//! Opens, watches and writes files.

pub mod buffer_files;
pub mod files;
pub mod links;
pub mod watch;
