//! `source` of a `[[group]]`: where connections to the backends come from.

use super::GroupConfig;
use crate::reader::address::{self, Network};
use crate::reader::macros::strings;
use crate::reader::problem::Reader;
use crate::reader::units::Complaint;
use crate::reader::value::Value;

/// An element of `source`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupSource {
    /// The address of each client.
    Client,
    /// Addresses of this machine.
    Local(Network),
}

strings! {
    GroupSource: parse_source, show_source, GroupSource::Local(Network::placeholder());
}

fn parse_source(text: &str) -> Result<GroupSource, Complaint> {
    match text {
        "client" => Ok(GroupSource::Client),
        _ => address::source(text).map(GroupSource::Local),
    }
}

fn show_source(source: &GroupSource) -> String {
    match source {
        GroupSource::Client => "client".to_owned(),
        GroupSource::Local(network) => network.to_string(),
    }
}

pub(super) fn check(group: &GroupConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let Some(written) = keys.get("source") else {
        return;
    };
    if !group.connects_as_client() {
        return;
    }
    if group.source.len() > 1 {
        let what = "cannot have both \"client\" and addresses";
        reader.error(written.place, what, "keep one of the two");
    } else if group.has_unix_socket() {
        let what = "cannot be \"client\" if a backend has a unix socket";
        let fix = "remove it, or give the backend an IP address";
        reader.error(written.place, what, fix);
    }
}
