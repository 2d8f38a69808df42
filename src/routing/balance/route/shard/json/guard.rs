//! Looks for a second value of a key in a JSON document, while the document is forwarded.
//!
//! Of `{"a":1, "a":2}` the scanner takes the first value, and most backends the second. Go and .NET
//! also take `"A"` for `"a"`. The guard fails before the end of such a document, so no backend
//! gets all of it.
//!
//! It follows only strings and nesting, and does not check the grammar: many backends accept `NaN`
//! or half a surrogate pair, and these must neither fail a request nor end the search. Comments,
//! single quotes and names without quotes do fail it, because they could hide a member.

use weir_base::limits::SHARD_KEY_BYTES_MAX;

use super::super::key::Extracted;
use super::super::pointer::Pointer;
use super::Scanner;
use super::lexis::is_blank;

/// Length of an escape such as `\u0061`.
const ESCAPE_BYTES: usize = 6;

/// Maximum length of a key as it is written, with its quotes and the colon before it.
const VALUE_BYTES_MAX: usize = ESCAPE_BYTES * SHARD_KEY_BYTES_MAX + 3;

/// The search for a second value. Its result does not depend on how the document is split.
pub struct KeyGuard {
    pointer: Pointer,
    state: GuardState,
    /// The open containers on the path to the key.
    path: Vec<GuardedContainer>,
    /// The number of open containers inside those.
    skipped: u64,
    /// The current name on the path, or the value of the key, as it is written.
    text: Vec<u8>,
    /// The number of bytes that `text` may have; 0 while nothing is collected.
    text_max: usize,
    first_value: Option<Vec<u8>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum GuardState {
    Structure,
    Text,
    Escape,
    Passed,
    Failed,
}

enum GuardedContainer {
    /// The position of the current element.
    Array(u64),
    Object {
        member: MemberName,
        /// True if a member has had the wanted name.
        has_name: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberName {
    Unread,
    Wanted,
    Other,
}

impl KeyGuard {
    #[must_use]
    pub fn new(pointer: &Pointer) -> KeyGuard {
        KeyGuard {
            pointer: pointer.clone(),
            state: GuardState::Structure,
            path: Vec::new(),
            skipped: 0,
            text: Vec::new(),
            text_max: 0,
            first_value: None,
        }
    }

    #[must_use]
    pub fn pointer(&self) -> &Pointer {
        &self.pointer
    }

    /// Reads the next piece of the document. Returns false if this piece must not be forwarded, and
    /// then for all later ones.
    #[must_use]
    pub fn admits(&mut self, mut piece: &[u8]) -> bool {
        while let [byte, ..] = piece {
            let mut used = 1;
            self.state = match self.state {
                GuardState::Structure => self.structure(*byte),
                GuardState::Text => {
                    used = memchr::memchr2(b'"', b'\\', piece).map_or(piece.len(), |at| at + 1);
                    self.collect(&piece[..used]);
                    match piece[used - 1] {
                        b'"' => self.end_string(),
                        b'\\' => GuardState::Escape,
                        _ => GuardState::Text,
                    }
                }
                GuardState::Escape => {
                    self.collect(&[*byte]);
                    GuardState::Text
                }
                GuardState::Passed | GuardState::Failed => break,
            };
            piece = &piece[used..];
        }
        self.state != GuardState::Failed
    }

    /// Reads a byte outside of strings.
    fn structure(&mut self, byte: u8) -> GuardState {
        if is_blank(byte) {
            return GuardState::Structure;
        }
        if self.skipped == 0 && matches!(byte, b',' | b'}' | b']') {
            return self.end_element(byte);
        }
        if let Some(GuardedContainer::Object {
            member: MemberName::Unread,
            ..
        }) = self.path.last()
        {
            if byte != b'"' {
                return GuardState::Failed;
            }
            let wanted = &self.pointer.tokens()[self.path.len() - 1].name;
            self.text_max = ESCAPE_BYTES * wanted.len() + 2;
        }
        self.collect(&[byte]);
        match byte {
            b'"' => return GuardState::Text,
            b'/' | b'#' | b'\'' | b';' => return GuardState::Failed,
            b'{' if self.leads_to_key() => self.path.push(GuardedContainer::Object {
                member: MemberName::Unread,
                has_name: false,
            }),
            b'[' if self.leads_to_key() => self.path.push(GuardedContainer::Array(0)),
            b'{' | b'[' => self.skipped += 1,
            b'}' | b']' => self.skipped -= 1,
            _ => {}
        }
        GuardState::Structure
    }

    /// Reports whether a container that begins here is on the path.
    fn leads_to_key(&self) -> bool {
        let tokens = self.pointer.tokens();
        let is_selected = match self.path.last() {
            None => true,
            Some(GuardedContainer::Array(position)) => {
                tokens[self.path.len() - 1].index == Some(*position)
            }
            Some(GuardedContainer::Object { member, .. }) => *member == MemberName::Wanted,
        };
        is_selected && self.skipped == 0 && self.path.len() < tokens.len()
    }

    fn end_string(&mut self) -> GuardState {
        let depth = self.path.len();
        let Some(GuardedContainer::Object {
            member: member @ MemberName::Unread,
            has_name,
        }) = self.path.last_mut()
        else {
            return GuardState::Structure;
        };
        let tokens = self.pointer.tokens();
        *member = MemberName::Other;
        self.text_max = 0;
        if is_name(&self.text, &tokens[depth - 1].name) {
            if depth == tokens.len() {
                self.text_max = VALUE_BYTES_MAX + 1;
            } else if *has_name {
                return GuardState::Failed;
            }
            *member = MemberName::Wanted;
            *has_name = true;
        }
        self.text.clear();
        GuardState::Structure
    }

    /// Reads the comma or bracket after an element of a container on the path.
    fn end_element(&mut self, byte: u8) -> GuardState {
        if self.text_max > 0 {
            if *self.first_value.get_or_insert_with(|| self.text.clone()) != self.text {
                return GuardState::Failed;
            }
            self.text.clear();
            self.text_max = 0;
        }
        match (byte, self.path.last_mut()) {
            (b',', Some(GuardedContainer::Array(position))) => *position += 1,
            (b',', Some(GuardedContainer::Object { member, .. })) => *member = MemberName::Unread,
            _ => {
                self.path.pop();
            }
        }
        if self.path.is_empty() {
            GuardState::Passed
        } else {
            GuardState::Structure
        }
    }

    fn collect(&mut self, bytes: &[u8]) {
        let room = self.text_max.saturating_sub(self.text.len());
        self.text.extend_from_slice(&bytes[..bytes.len().min(room)]);
    }
}

/// Reports whether a string, as it is written with its quotes, is this name in any letter case.
fn is_name(written: &[u8], wanted: &[u8]) -> bool {
    if let [b'"', plain @ .., b'"'] = written
        && plain.iter().all(|byte| byte.is_ascii() && *byte != b'\\')
    {
        return plain.eq_ignore_ascii_case(wanted);
    }
    let mut decoder = Scanner::new(SHARD_KEY_BYTES_MAX);
    decoder.feed(&Pointer::new(""), written);
    // Both conversions are needed to read the Kelvin sign as K and the long s as S, as Go does.
    let fold = |name| String::from_utf8_lossy(name).to_lowercase().to_uppercase();
    matches!(decoder.key(), Extracted::Key(name) if fold(name) == fold(wanted))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn admits(pointer: &str, document: &str) -> bool {
        let pointer = Pointer::new(pointer);
        let whole = KeyGuard::new(&pointer).admits(document.as_bytes());
        let mut guard = KeyGuard::new(&pointer);
        assert_eq!(
            document.bytes().all(|byte| guard.admits(&[byte])),
            whole,
            "{document}"
        );
        whole
    }

    #[test]
    fn second_value_is_found_however_it_is_written() {
        for (pointer, document) in [
            ("/k", r#"{"k":"a","k":"b"}"#),
            ("/k", r#"{"k":1,"x":["\"\\",{}], "\u006b" : 12}"#),
            ("/k", r#"{"k":"a","K":"b"}"#),
            ("/k", r#"{"k":"a","\u212a":"b"}"#),
            ("/k", r#"{"k":"a","k":["a"]}"#),
            ("/k", r#"{"k":"a","x":NaN,"\ud800":0,"k":"b"}"#),
            ("/k", r#"{"k":"a"/*"*/,"k":"b"}"#),
            ("/k", r#"{"k":"a",k:"b"}"#),
            ("/u/k", r#"{"u":{"k":1},"u":{}}"#),
            ("/1/k", r#"[{"k":0},{"k":1,"k":2}]"#),
        ] {
            assert!(!admits(pointer, document), "{document}");
        }
    }

    #[test]
    fn equal_values_and_names_in_other_places_are_admitted() {
        for (pointer, document) in [
            ("/k", r#"{"k":"a", "k" : "a" }"#),
            (
                "/k",
                r#"{"k":"a","x":{"k":"b"},"y":"k","kk":["k",1],"x":0}"#,
            ),
            ("/k", r#"{"k":"a","x":NaN,"y":"\ud800 // it's",}"#),
            ("/k", "{\"k\":1}\n{\"k\":2}"),
            ("/1/k", r#"[{"k":0,"k":3},{"k":1},{"k":2}]"#),
            ("", r#""a""#),
        ] {
            assert!(admits(pointer, document), "{document}");
        }
    }

    proptest! {
        #[test]
        fn result_does_not_depend_on_the_pieces(document in r#"(\{"k":|,"k":|[\]\[{}",\\1 ])*"#) {
            for pointer in ["", "/k", "/k/0/k"] {
                admits(pointer, &document);
            }
        }
    }
}
