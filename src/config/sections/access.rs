//! Warns about `allow` and `deny` lists that keep out the clients that they name, or admit others.

use std::net::IpAddr;

use crate::reader::problem::Reader;
use crate::reader::value::Value;
use crate::sections::network::NetworkEntry;

/// Maximum number of comparisons for one list; further entries are not checked.
const COMPARISONS_MAX: usize = 4096;

/// The lists of a listener, a site or a route.
#[derive(Clone, Copy)]
pub(crate) struct ClientLists<'a> {
    pub(crate) allow: &'a [NetworkEntry],
    pub(crate) deny: &'a [NetworkEntry],
}

impl ClientLists<'_> {
    /// Checks the lists of a section against each other.
    pub(crate) fn check(self, keys: &Value<'_>, reader: &mut Reader<'_>) {
        let lists = keys.get("allow").into_iter().chain(keys.get("deny"));
        for list in lists {
            check_spelling(list.as_list(), reader);
        }
        if let Some(written) = keys.get("allow")
            && written.is_empty_list()
            && (reader.key().name != "site" || reader.site_defaults.is_none())
        {
            let fix = "write the networks that may connect, or remove the key";
            reader.doubt(written.place, "is empty, which admits all clients", fix);
        }
        if let Some(written) = keys.get("allow")
            && let Some(all) = self.allow.iter().find(|allowed| allowed.is_everything())
            && self
                .allow
                .iter()
                .any(|other| !other.is_everything() && all.covers(other))
        {
            let what = format!("{all} admits all clients, not only those of the other entries");
            reader.doubt(written.place, what, "remove it, or the others");
        }
        self.check_within("its section", self.allow, keys, reader);
        let all_count = self
            .deny
            .iter()
            .filter(|denied| denied.is_everything())
            .count();
        if let Some(written) = keys.get("deny")
            && self.allow.is_empty()
            && all_count > 0
            && (all_count == 1 || reader.key().name != "route")
        {
            let what = match all_count {
                1 => "keeps out all clients of one IP version, and none of the other",
                _ => "keeps out all clients",
            };
            let fix = "to admit only some clients, write them in allow and remove this entry";
            reader.doubt(written.place, what, fix);
        }
    }

    /// Warns if these lists of `owner` keep out clients that the `allow` in `keys` names.
    pub(crate) fn check_within(
        self,
        owner: &str,
        allow: &[NetworkEntry],
        keys: &Value<'_>,
        reader: &mut Reader<'_>,
    ) {
        let Some(written) = keys.get("allow").or(keys.get("deny")) else {
            return;
        };
        let count = COMPARISONS_MAX / (self.allow.len() + self.deny.len()).max(1);
        for network in allow.iter().take(count.max(1)) {
            let (what, fix) =
                if let Some(denied) = self.deny.iter().find(|other| other.covers(network)) {
                    (
                        format!("{network} is never admitted: {owner} has {denied} in deny"),
                        "deny wins over allow: remove that entry, and let an allow there keep \
                     the others out",
                    )
                } else if !self.allow.is_empty() && network.exceeds(self.allow) {
                    (
                        format!("{network} has clients that allow of {owner} keeps out"),
                        "add it there: a client must pass its listener, its site and its route",
                    )
                } else {
                    continue;
                };
            if !reader.has_warning(written.place) {
                reader.doubt(written.place, what, fix);
            }
            return;
        }
    }
}

/// Warns about each network that has more or fewer addresses than it seems to have.
pub(super) fn check_spelling(networks: &[Value<'_>], reader: &mut Reader<'_>) {
    for value in networks {
        if let Some((what, fix)) = value.text().and_then(misleading) {
            reader.doubt(value.place, what, fix);
        }
    }
}

/// Returns the problem and the fix if an entry has more or fewer addresses than it seems to have.
fn misleading(text: &str) -> Option<(String, String)> {
    let Ok(network) = text.parse::<ipnet::IpNet>() else {
        let address: IpAddr = text.parse().ok()?;
        return (text.ends_with(".0") || text.ends_with("::")).then(|| {
            let bits = if address.is_ipv4() { 32 } else { 128 };
            let fix = format!("add the prefix length of the network, or /{bits} for one client");
            (format!("{text} is a single address"), fix)
        });
    };
    // A network cannot be written with the unspecified address, so it has the next one.
    let is_lowest = text.starts_with("0.0.0.1/") || text.starts_with("::1/");
    (network != network.trunc() && !is_lowest).then(|| {
        let what = format!("{text} means all of {}", network.trunc());
        (what, "correct its prefix length or its address".to_owned())
    })
}
