//! Buffering of request and response bodies: how much of each body, and the space for all of them.

use std::ops::RangeInclusive;
use std::path::PathBuf;

use weir_base::limits::BODY_MEMORY_MAX;

use crate::Config;
use crate::reader::declare::{Field, Names, Shown};
use crate::reader::fields::{Bytes, KIB, MIB};
use crate::reader::form::ValueForm;
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::value::Value;

const GIB: u64 = 1024 * MIB;

/// The sizes of a [`BufferLimit`].
const LIMITS: RangeInclusive<u64> = 16 * KIB..=1024 * GIB;

section! {
    /// The space on this node for bodies that are buffered (request_buffering, response_buffering).
    /// Each body has up to 1MiB in memory and the rest in a file. Once half of the space is in use,
    /// a client address gets no more than an eighth. A body that finds no space takes it from the
    /// slow transfers of the client that holds the most, or else passes as it arrives. Bodies that
    /// are searched (body_bytes of a key, [group.prefix]) take memory too, but no files.
    pub struct BufferConfig {
        /// Maximum memory for all bodies. Beyond it, and during overload, a body goes to a file as
        /// soon as it has 64KiB, which is what it may take without buffering, too.
        memory_max: Bytes = Bytes(256 * MIB);
        /// Maximum size of all files; they never take more than half of the free disk space. With
        /// "0B" there are no files, and a body may take more than 1MiB of memory.
        files_max: Bytes = Bytes(4 * GIB);
        /// The directory for the files. They have no names, so nothing is left after a crash.
        directory: PathBuf = PathBuf::from("/var/tmp");
    }
}

/// The number of bytes of one body that may be buffered; `None` is written as "none".
///
/// Unlike `Option<Bytes>` it can be optional itself, so that a route can turn off what its group
/// turns on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BufferLimit(pub Option<Bytes>);

impl Field for BufferLimit {
    type Rule = ();

    fn read(value: &Value<'_>, _: Option<&()>, reader: &mut Reader<'_>) -> Option<Self> {
        Field::read(value, Some(&LIMITS), reader).map(BufferLimit)
    }

    fn show(&self, names: &Names<'_>) -> Option<Shown> {
        self.0.show(names)
    }

    fn placeholder() -> Self {
        BufferLimit(None)
    }

    fn allowed(_: Option<&()>) -> String {
        Option::<Bytes>::allowed(Some(&LIMITS))
    }

    fn forms(_: Option<&()>) -> Vec<ValueForm> {
        Option::<Bytes>::forms(Some(&LIMITS))
    }
}

impl Config {
    /// Reports whether bodies are buffered that are too long to stay in memory.
    #[must_use]
    pub fn needs_buffer_files(&self) -> bool {
        let groups = self.groups.iter();
        let of_groups =
            groups.map(|group| [group.request_buffering, Some(group.response_buffering)]);
        let sites = self.sites.iter();
        let of_sites = sites
            .clone()
            .map(|site| [site.request_buffering, site.response_buffering]);
        let routes = sites.flat_map(|site| &site.routes);
        let of_routes = routes.map(|route| [route.request_buffering, route.response_buffering]);
        let limits = of_groups.chain(of_sites).chain(of_routes).flatten();
        let longest = limits.filter_map(|limit| limit?.0).max();
        self.buffer.files_max.0 > 0 && longest > Some(Bytes(BODY_MEMORY_MAX as u64))
    }
}
