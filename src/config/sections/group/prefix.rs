//! `[group.prefix]`: the settings of the policy `prefix`.

use std::sync::Arc;

use super::GroupConfig;
use super::policy::PolicyKind;
use crate::reader::fields::{Bytes, KIB, MIB};
use crate::reader::macros::section;
use crate::reader::problem::Reader;
use crate::reader::text::reject;
use crate::reader::units::Complaint;
use crate::reader::value::Value;
use crate::sections::shard::{SEARCHED_BYTES, pointer};

/// Size in bytes of the table in which a group remembers where it has sent which text.
pub const PREFIX_TABLE_BYTES: usize = 4 * 1024 * 1024;

/// The values that make up a prompt in the APIs of OpenAI and Anthropic, in the order in which
/// servers put them together.
const PROMPT: [&str; 7] = [
    "/model",
    "/tools",
    "/system",
    "/instructions",
    "/messages",
    "/input",
    "/prompt",
];

section! {
    /// Settings of "prefix", all optional.
    pub struct PrefixConfig {
        /// RFC 6901 pointers to values in the body. The text of a request is these values as they
        /// were sent, joined in the order of this list; missing ones are skipped. List first what
        /// changes least.
        json: Vec<Arc<str>> = PROMPT.map(Arc::from).into(), as value_pointer, distinct 32,
            like ["/model", "/messages"];
        /// A request is buffered up to this size of its body, in the memory of [buffer]. Of a
        /// longer body, or if that memory is used up, the part that has arrived counts.
        body_bytes: Bytes = Bytes(4 * MIB), in SEARCHED_BYTES;
        /// The amount of text that each backend is assumed to remember. For a language model, that
        /// is about four bytes for each token in its cache.
        memory: Bytes = Bytes(4 * MIB), in 4 * KIB..=1024 * MIB;
    }
    then check
}

impl GroupConfig {
    /// Reports whether the policy of the group is `prefix`.
    #[must_use]
    pub fn uses_prefixes(&self) -> bool {
        self.policy == PolicyKind::Prefix
    }
}

fn value_pointer(text: &str) -> Result<Arc<str>, Complaint> {
    if text.is_empty() {
        return reject("is empty", "write a pointer such as \"/messages\"");
    }
    pointer(text)
}

fn check(prefix: &mut PrefixConfig, keys: &Value<'_>, reader: &mut Reader<'_>) {
    let Some(list) = keys.get("json") else {
        return;
    };
    if list.is_empty_list() {
        let fix = "remove it, or write json = [\"/messages\"]";
        reader.error(list.place, "the list is empty", fix);
    }
    for inner in &prefix.json {
        let outer = prefix.json.iter().find(|outer| {
            let rest = inner.strip_prefix(&***outer);
            rest.is_some_and(|rest| rest.starts_with('/'))
        });
        if let Some(outer) = outer {
            let what = format!("{inner:?} is a part of {outer:?}");
            return reader.error(list.place, what, "remove one of the two");
        }
    }
}
