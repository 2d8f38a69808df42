//! Entry points for fuzzing: they take any bytes and panic if an invariant is broken.
//!
//! JSON: the result does not depend on how the document is split. If the document lacks the value
//! that is looked up, the scanner rejects it exactly when serde_json does. If the value is there,
//! the scanner stops after it, so the results are not compared. Forms: the result does not depend
//! on how the form is split, and if there is a key, the parser of queries finds no other value.
//! Client hello: later bytes never change a final result.

use weir_config::PrefixConfig;
use weir_fixtures::fuzz::fuzz;

use crate::backends::prefix::text::{TextScanner, TextSource};
use crate::route::shard::form::FormScanner;
use crate::route::shard::json::{Scan, Scanner};
use crate::route::shard::key::{Extracted, parameter_values};
use crate::route::shard::pointer::Pointer;
use crate::route::sni::{ClientHello, read_client_hello};

/// A JSON pointer to a value that hardly any document has.
const NOWHERE: &str = "/is nowhere";

/// Feeds a document to the scanner; the first byte determines how the rest is split.
pub(crate) fn fuzz_json(data: &[u8]) {
    let Some((size, document)) = data.split_first() else {
        return;
    };
    let size = usize::from(*size).max(1);
    for pointer in ["/a", "/a/0/b", "/0", ""] {
        let whole = scan(pointer, document, usize::MAX);
        assert_eq!(
            whole,
            scan(pointer, document, size),
            "{pointer} {document:?}"
        );
    }
    let found = scan(NOWHERE, document, size);
    let Ok(text) = std::str::from_utf8(document) else {
        return;
    };
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(value) if value.pointer(NOWHERE).is_some() => {}
        Ok(_) => assert_eq!(found, "Missing", "{text}"),
        // A fuzzer does find the name, and the scanner stops after its value.
        Err(_) if found.starts_with("Key") || text.contains(&NOWHERE[1..]) => {}
        Err(error) => {
            let excused = [
                "trailing characters",
                "number out of range",
                "EOF while parsing",
            ];
            let message = error.to_string();
            let is_excused = excused.iter().any(|start| message.starts_with(start));
            assert!(is_excused || found == "Malformed", "{message}: {text}");
        }
    }
}

fn scan(pointer: &str, document: &[u8], size: usize) -> String {
    let pointer = Pointer::new(pointer);
    let mut scanner = Scanner::new(64);
    for piece in document.chunks(size) {
        if scanner.feed(&pointer, piece) == Scan::Done {
            break;
        }
    }
    scanner.finish(&pointer);
    let found = scanner.key();
    assert_ne!(found, Extracted::Unread);
    format!("{found:?}")
}

/// Feeds a form to the scanner; the first byte determines how the rest is split.
pub(crate) fn fuzz_form(data: &[u8]) {
    let Some((size, form)) = data.split_first() else {
        return;
    };
    let target = [b"?", form].concat();
    for name in ["a", "a b"] {
        let scan = |size: usize| {
            let mut scanner = FormScanner::new(64);
            for piece in form.chunks(size) {
                scanner.feed(name, piece);
            }
            scanner.finish(name);
            scanner
        };
        let (whole, pieces) = (scan(usize::MAX), scan(usize::from(*size).max(1)));
        assert_eq!(whole.key(), pieces.key(), "{form:?}");
        if let Extracted::Key(key) = whole.key() {
            let mut values = parameter_values(&target, name);
            assert!(values.all(|value| *value == *key), "{form:?}");
        }
    }
}

/// Reads any bytes as the beginning of a connection.
pub(crate) fn fuzz_hello(data: &[u8]) {
    let whole = read_client_hello(data);
    for end in 0..data.len() {
        let early = read_client_hello(&data[..end]);
        assert!(early == ClientHello::NeedMore || early == whole, "{data:?}");
    }
}

#[test]
fn fuzz_target_json() {
    fuzz("json", fuzz_json);
}

#[test]
fn fuzz_target_form() {
    fuzz("form", fuzz_form);
}

#[test]
fn fuzz_target_hello() {
    fuzz("hello", fuzz_hello);
}

#[test]
fn fuzz_target_prefix() {
    fuzz("prefix", |body| {
        let source = TextSource::new(&PrefixConfig::default(), 7);
        let mut scanner = TextScanner::new(&source);
        for piece in body.chunks(1 + body.len() % 13) {
            scanner.feed(piece);
        }
        scanner.finish();
        assert_eq!(scanner.text(), source.extract_text(body));
    });
}
