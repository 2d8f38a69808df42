//! Detects that this is the main process of a container.

use std::os::unix::process::parent_id;
use std::{fs, process};

pub(crate) const NO_UPGRADE: &str =
    "the container would end with the old process; replace the container instead";

/// Programs that run as process 1 and exit with their child, as for `docker run --init`.
const MINIMAL_INITS: [&str; 5] = [
    "catatonit",
    "docker-init",
    "dumb-init",
    "podman-init",
    "tini",
];

/// Reports whether the kernel kills all other processes of the namespace when this one exits.
pub(crate) fn ends_with_this_process() -> bool {
    let init = fs::read_to_string("/proc/1/comm").unwrap_or_default();
    process::id() == 1 || parent_id() == 1 && MINIMAL_INITS.contains(&init.trim_end())
}
