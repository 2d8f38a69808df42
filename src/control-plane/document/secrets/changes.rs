//! Secrets across a change: a placeholder gets the secret that it stands for, and a string that was
//! a secret, or replaces one, is a secret.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use weir_config::{HIDDEN, SecretSet, SensitiveKey, SensitiveString, sensitive_strings};

use super::ISSUERS_KEY;
use super::hiding::with_replaced;
use crate::{Document, Entry, ObjectPath, Section};

/// Returns the document with hidden secrets replaced by those of `before`. A placeholder that stays
/// counts as a secret, so that `config` rejects it.
pub(crate) fn restore_secrets(mut document: Document, before: &Document) -> Document {
    let mut found = Vec::new();
    for (path, old, now) in document.differences_from(before) {
        let Some(now) = now else { continue };
        let strings = sensitive_strings(&now.value);
        let mut placeholders = strings
            .iter()
            .filter(|string| string.is_placeholder())
            .map(|string| string.text)
            .peekable();
        if placeholders.peek().is_none() {
            continue;
        }
        let mut entry = Entry::clone(now);
        entry.secrets.extend(placeholders);
        if let Some(old) = old {
            let secrets = stored_secrets(&strings, &now.value, old);
            entry.value = with_replaced(&now.value, secrets).unwrap_or(entry.value);
        }
        found.push((path.clone(), Arc::new(entry)));
    }
    document.insert_entries(found);
    inherit_secrets(document, before)
}

/// Returns the text for each placeholder among the `strings` of a section whose secret `old` has.
/// If only some of the secrets in one place are left, nothing shows which, so they get none. Only
/// those of the type `Secret` outside `jwt` go by position.
fn stored_secrets<'n, 's>(
    strings: &'n [SensitiveString<'s>],
    section: &Section,
    old: &Entry,
) -> Vec<(&'n SensitiveString<'s>, String)> {
    let old_strings = sensitive_strings(&old.value);
    let mut stored: BTreeMap<_, Vec<(&str, &str)>> = BTreeMap::new();
    for string in &old_strings {
        let place = (string.place(), issuer(&old.value, string));
        let secrets = stored.entry(place).or_default();
        secrets.extend(string.split(&old.secrets));
    }
    let mut written: BTreeMap<_, Vec<&SensitiveString<'_>>> = BTreeMap::new();
    for string in strings {
        let place = (string.place(), issuer(section, string));
        written.entry(place).or_default().push(string);
    }
    let mut found = Vec::new();
    for (place, mut strings) in written {
        let secrets = stored.get(&place).map_or(&[][..], Vec::as_slice);
        let placeholders = strings.iter().filter(|string| string.is_placeholder());
        if placeholders.count() == secrets.len() {
            strings.retain(|string| string.is_placeholder());
        } else if strings[0].key != SensitiveKey::Declared || issuer(section, strings[0]).is_some()
        {
            continue;
        }
        for (string, (public, secret)) in strings.into_iter().zip(secrets) {
            let Some(start) = string.text.strip_suffix(HIDDEN) else {
                continue;
            };
            // The host of a URL may change, but nothing may be put before the value of a header.
            if string.is_placeholder()
                && start.trim_end().chars().last() == public.trim_end().chars().last()
            {
                found.push((string, format!("{start}{secret}")));
            }
        }
    }
    found
}

/// Returns the issuer of the `jwt` table that has a string. Its keys must not pass to another one.
fn issuer<'s>(section: &'s Section, string: &SensitiveString<'_>) -> Option<&'s str> {
    let within = string
        .pointer
        .strip_prefix('/')?
        .strip_prefix(ISSUERS_KEY)?;
    let (table, _) = within.rsplit_once('/')?;
    section.get(ISSUERS_KEY)?.pointer(table)?["issuer"].as_str()
}

/// Returns the document in which the strings are secrets that are secrets in `other`, or that take
/// the place of one. A string may have moved among the routes of its site.
#[must_use]
pub fn inherit_secrets(mut document: Document, other: &Document) -> Document {
    let mut inherited: BTreeMap<ObjectPath, SecretSet> = BTreeMap::new();
    for (path, old, _) in document.differences_from(other) {
        let Some(old) = old else { continue };
        for string in sensitive_strings(&old.value) {
            if is_inherited(&string, old) {
                inherited
                    .entry(owner(path))
                    .or_default()
                    .extend([string.text]);
            }
        }
    }
    let mut found = Vec::new();
    for (path, old, now) in document.differences_from(other) {
        let Some(now) = now else { continue };
        let mut secrets = secrets_beside(now, old.map(Arc::as_ref));
        if let Some(inherited) = inherited.get(&owner(path)) {
            secrets.extend(found_in(&now.value, inherited).expose());
        }
        if secrets != now.secrets {
            let entry = Entry {
                secrets,
                ..Entry::clone(now)
            };
            found.push((path.clone(), Arc::new(entry)));
        }
    }
    document.insert_entries(found);
    document
}

/// Reports whether a secret could be shown in another version of its object: the name of a header
/// or parameter is a part of some strings, but stands beside others.
fn is_inherited(string: &SensitiveString<'_>, entry: &Entry) -> bool {
    let has_separate_name = !string.name.is_empty() && string.key != SensitiveKey::Header;
    entry.secrets.contains(string.text) || has_separate_name && string.is_known_secret()
}

/// Returns the secrets of an object, and its strings that take the place of a secret in an `other`
/// version of it.
pub(crate) fn secrets_beside(entry: &Entry, other: Option<&Entry>) -> SecretSet {
    let mut secrets = found_in(&entry.value, &entry.secrets);
    let Some(other) = other.filter(|other| !other.secrets.is_empty()) else {
        return secrets;
    };
    let others = sensitive_strings(&other.value);
    let (hidden, shown): (Vec<_>, Vec<_>) = others
        .iter()
        .partition(|string| other.secrets.contains(string.text));
    let places: BTreeSet<_> = hidden.iter().map(|string| string.place()).collect();
    let shown: BTreeSet<_> = shown.iter().map(|string| string.text).collect();
    for string in sensitive_strings(&entry.value) {
        if string.depends_on_origin()
            && places.contains(&string.place())
            && !shown.contains(string.text)
        {
            secrets.extend([string.text]);
        }
    }
    secrets
}

/// Marks the strings of a file that are secrets by their origin.
pub fn mark_secrets(file: &mut Document, secrets: &SecretSet) {
    if secrets.is_empty() {
        return;
    }
    let marked = file.entries.iter().filter_map(|(path, entry)| {
        let secrets = found_in(&entry.value, secrets);
        let marked = (!secrets.is_empty()).then(|| Entry {
            secrets,
            ..Entry::clone(entry)
        })?;
        Some((path.clone(), Arc::new(marked)))
    });
    file.insert_entries(marked.collect());
}

/// Returns those of the `secrets` that a section has, and that their keys and names do not hide.
fn found_in(section: &Section, secrets: &SecretSet) -> SecretSet {
    if secrets.is_empty() {
        return SecretSet::default();
    }
    sensitive_strings(section)
        .iter()
        .filter(|string| string.depends_on_origin() && secrets.contains(string.text))
        .map(|string| string.text)
        .collect()
}

/// Returns the parent of an object, or the object itself if it has none.
pub(crate) fn owner(path: &ObjectPath) -> ObjectPath {
    path.parent().unwrap_or_else(|| path.clone())
}
