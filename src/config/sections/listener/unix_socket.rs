//! The file of a unix socket on which a listener accepts.

use std::sync::Arc;

use crate::reader::macros::{section, strings};
use crate::reader::text::{name, reject};
use crate::reader::units::Complaint;

section! {
    /// The file of a unix socket.
    #[derive(Eq)]
    pub struct SocketFile (inline) {
        /// Permissions of the file, as for chmod. Clients must be able to write to the file. The
        /// default admits all users of this machine, as a port does.
        mode: FileMode = FileMode(0o666);
        /// Owner of the file, by name or number; by default the user of the process.
        user: Option<Arc<str>>, as name, like "www-data";
        /// Group of the file, by name or number; by default that of the process.
        group: Option<Arc<str>>, as name, like "www-data";
    }
}

/// Permissions of a file, written in octal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMode(pub u32);

strings! {
    FileMode: file_mode, |mode| format!("{:03o}", mode.0), FileMode(0o666);
}

fn file_mode(text: &str) -> Result<FileMode, Complaint> {
    let is_octal = text.bytes().all(|byte| (b'0'..b'8').contains(&byte));
    match u32::from_str_radix(text, 8) {
        Ok(mode) if is_octal && mode <= 0o777 => Ok(FileMode(mode)),
        _ => reject(
            "is not a mode",
            "write three digits from 0 to 7, such as \"660\"",
        ),
    }
}
