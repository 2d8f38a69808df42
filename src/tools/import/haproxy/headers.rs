//! Actions that change headers.

use std::collections::BTreeSet;

use super::acl::{AclReader, action_index, arguments};
use super::fetch::SampleCall;
use super::format;
use super::rewrite::shift_groups;
use crate::directive::OldDirective;
use crate::document::{InlineTable, TomlKeys, array, quoted};
use crate::key::{Key, MessageSide};
use crate::keys::{self, HEADER_VARIABLES, HeaderChange, has_only};

/// Returns the keys for an action on headers, or `None` if weir has nothing for its arguments.
pub(super) fn keys(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    action: &str,
    arguments: &[&str],
) -> Option<TomlKeys> {
    match (action, arguments) {
        ("set-header", [name, value]) => Some(set(acls, line, name, value)),
        ("add-header", [name, value]) => Some(add(acls, line, name, value)),
        ("reqadd" | "rspadd", [text]) => {
            let (name, value) = text.split_once(':')?;
            Some(add(acls, line, name, &value.trim().replace('%', "%%")))
        }
        ("del-header", [name]) => Some(remove(acls, line, name)),
        ("reqdel" | "reqidel" | "rspdel" | "rspidel", [regex]) => {
            let name = regex
                .strip_prefix('^')?
                .trim_end_matches(['.', '*', ':', ' ']);
            Some(remove(acls, line, name))
        }
        ("replace-header" | "replace-value", [name, regex, with]) => {
            replace(acls, line, &name.to_ascii_lowercase(), regex, with)
        }
        _ => None,
    }
}

/// Returns the names of the headers in ACLs, variables and conditions, except for `Host` and for
/// the conditions of rules that only change a header.
pub(super) fn tested(sections: &[OldDirective]) -> BTreeSet<String> {
    let lines = sections.iter().flat_map(|section| &section.block);
    let deciding = lines.filter(|line| line.name() == "acl" || !line.word(1).ends_with("-header"));
    let words = deciding.flat_map(|line| {
        if line.name() == "acl" || line.word(action_index(line)).starts_with("set-var") {
            line.rest(2)
        } else {
            line.rest(arguments(line).len())
        }
    });
    words
        .flat_map(|word| SampleCall::parse_list(word))
        .filter(|call| call.name.contains("hdr"))
        .filter_map(|call| Some(call.argument.split(',').next()?.to_ascii_lowercase()))
        .filter(|name| name != "host")
        .collect()
}

pub(super) fn set(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    name: &str,
    value: &str,
) -> TomlKeys {
    let change = match acls.side {
        MessageSide::Request => HeaderChange::SetInRequest,
        MessageSide::Response => HeaderChange::SetInResponse,
    };
    write(acls, line, change, name, value)
}

fn add(acls: &AclReader<'_, '_>, line: &OldDirective, name: &str, value: &str) -> TomlKeys {
    let change = match acls.side {
        // weir sends this header itself, so adding it would give two.
        MessageSide::Request if name.eq_ignore_ascii_case("x-forwarded-proto") => {
            HeaderChange::SetInRequest
        }
        MessageSide::Request => HeaderChange::AddToRequest,
        MessageSide::Response => HeaderChange::AddToResponse,
    };
    write(acls, line, change, name, value)
}

pub(super) fn write(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    change: HeaderChange,
    name: &str,
    format: &str,
) -> TomlKeys {
    let value = format::translate(acls, format, line.id).replace("{request_uri}", "{target}");
    let mut keys = keys::header(change, name, Some(&value), line, acls.file.report);
    // Unlike HAProxy, weir would change the host back in the response.
    if keys.has(Key::RequestHost) {
        keys.set(Key::ResponseReplaceLocation, false, line.id);
        keys.set(Key::ResponseReplaceCookieDomain, false, line.id);
    }
    keys
}

fn remove(acls: &AclReader<'_, '_>, line: &OldDirective, name: &str) -> TomlKeys {
    let name = name.to_ascii_lowercase();
    let mut keys = TomlKeys::default();
    match (acls.side, &*name) {
        (MessageSide::Request, "proxy") if !acls.file.tested_headers.contains("proxy") => {}
        // The option adds the client after all rules, but weir does so before them.
        (MessageSide::Request, "x-forwarded-for") if acls.file.has(&["option:forwardfor"]) => {
            return set(acls, line, "X-Forwarded-For", "%ci");
        }
        (MessageSide::Request, _) => keys.push_text(Key::RequestRemoveHeader, &name, line.id),
        (MessageSide::Response, _) => keys.push_text(Key::ResponseRemoveHeader, &name, line.id),
    }
    keys
}

fn replace(
    acls: &AclReader<'_, '_>,
    line: &OldDirective,
    name: &str,
    regex: &str,
    format: &str,
) -> Option<TomlKeys> {
    let from = line.id;
    let with = shift_groups(&format::translate(acls, format, from), 0);
    if !has_only(&with, HEADER_VARIABLES) {
        return None;
    }
    let mut keys = TomlKeys::default();
    if acls.side == MessageSide::Response && name == "location" {
        let table = keys::replacement_table("regex", regex, &with);
        keys.put(Key::ResponseReplaceLocation, regex, table, from);
        return Some(keys);
    }
    let report = acls.file.report;
    if line.has("replace-value") {
        report.different(
            from,
            "weir replaces the whole line, not each value of a list",
        );
    }
    if acls.may_follow_header_change(name, from) {
        report.different(from, "weir replaces after it has set and added headers");
    }
    let key = match acls.side {
        MessageSide::Request => Key::RequestReplaceHeader,
        MessageSide::Response => Key::ResponseReplaceHeader,
    };
    let table = InlineTable::new("name", quoted(name))
        .with("regex", quoted(regex))
        .with("with", quoted(&with));
    keys.put(key, &format!("{name}:{table}"), table, from);
    // Otherwise weir would change the path in it a second time.
    if name == "destination" {
        keys.set(Key::ResponseReplaceLocation, false, from);
    }
    Some(keys)
}

/// Returns the key for `lua.cors METHODS ORIGINS [HEADERS]` of HAProxy's CORS library.
pub(super) fn cors(line: &OldDirective, arguments: &[&str]) -> Option<TomlKeys> {
    let [methods, origins, rest @ ..] = arguments else {
        return None;
    };
    let mut allowed = Vec::new();
    for origin in origins.split(',').map(str::trim) {
        let host = origin.trim_start_matches("//");
        if origin == "*" || origin.contains("://") {
            allowed.push(origin.replace("://.", "://*."));
        } else {
            let wildcard = if host.starts_with('.') { "*" } else { "" };
            allowed.extend(["http", "https"].map(|scheme| format!("{scheme}://{wildcard}{host}")));
        }
    }
    let table = InlineTable::new("origins", list(&allowed.join(",")))
        .with("methods", list(methods))
        .with("headers", list(rest.first().unwrap_or(&"*")));
    Some(TomlKeys::one(Key::Cors, table, line.id))
}

/// Converts a comma-separated list to TOML.
fn list(text: &str) -> String {
    array(text.split(',').map(|item| quoted(item.trim())))
}
