//! The scanner compared with a parser that has the whole document.

use proptest::prelude::*;
use serde_json::Value;

use super::*;

/// Returns the result, as text, for a document that arrives in pieces of these lengths.
fn scan_in(pointer: &str, document: &[u8], mut pieces: impl Iterator<Item = usize>) -> String {
    let pointer = Pointer::new(pointer);
    let mut scanner = Scanner::new(16);
    let mut rest = document;
    while !rest.is_empty() {
        let length = pieces.next().unwrap_or(rest.len()).clamp(1, rest.len());
        let (piece, after) = rest.split_at(length);
        rest = after;
        if scanner.feed(&pointer, piece) == Scan::Done {
            break;
        }
    }
    scanner.finish(&pointer);
    match scanner.key() {
        Extracted::Key(key) => format!("={}", String::from_utf8_lossy(key)),
        other => format!("{other:?}").to_lowercase(),
    }
}

/// Returns the result for the whole document, which must equal that for single bytes.
fn scan(pointer: &str, document: &str) -> String {
    let whole = scan_in(pointer, document.as_bytes(), std::iter::empty());
    let bytewise = scan_in(pointer, document.as_bytes(), std::iter::repeat(1));
    assert_eq!(whole, bytewise, "{document}");
    whole
}

#[test]
fn value_at_the_pointer_is_the_key() {
    for (pointer, document, expected) in [
        ("/a", r#"{"a":"x"}"#, "=x"),
        ("/a", r#" { "b" : [1, {"a":2}] , "a" : 17 } "#, "=17"),
        ("/a/b/1", r#"{"a":{"x":0,"b":["n","y"]}}"#, "=y"),
        ("/a", r#"{"a":-0}"#, "=-0"),
        ("/a", r#"{"a":true}"#, "=true"),
        ("/a", r#"{"a":false"#, "=false"),
        ("", r#""x""#, "=x"),
        ("", " 42", "=42"),
        ("", "42 ", "=42"),
        ("/", r#"{"":"x"}"#, "=x"),
        ("/a~1b/~0", r#"{"a/b":{"~":"x"}}"#, "=x"),
        ("/0", r#"{"0":"x"}"#, "=x"),
        ("/1", r#"[["a"],"x"]"#, "=x"),
        ("/0/0", r#"[["a"],"x"]"#, "=a"),
        (
            "/a",
            r#"{"\u0061":"\ud83d\ude00\n\u00e4"}"#,
            "=\u{1f600}\n\u{e4}",
        ),
        ("/a", r#"{"b":"\"a\":1","a":"\/\\"}"#, "=/\\"),
        // The input after the value is not read.
        ("/a", r#"{"a":"x" %"#, "=x"),
        ("/a", r#"{"a":"x","a":"y"}"#, "=x"),
    ] {
        assert_eq!(scan(pointer, document), expected, "{pointer} {document}");
    }
}

#[test]
fn missing_malformed_and_oversized_values_are_distinguished() {
    for (pointer, document, expected) in [
        ("/a", "{}", "missing"),
        ("/a", "[]", "missing"),
        ("/a", "7", "missing"),
        ("/a", "\"a\"", "missing"),
        ("/a", "", "missing"),
        ("/a", "  ", "missing"),
        ("/a", r#"{"a":""}"#, "missing"),
        ("/a", r#"{"b":1,"aa":2,"":3}"#, "missing"),
        ("/a/b", r#"{"a":1}"#, "missing"),
        ("/a/b", r#"{"a":{"c":1},"b":2}"#, "missing"),
        ("/a/b", r#"{"b":{"b":1},"c":{"a":{"b":1}}}"#, "missing"),
        ("/a/b", r#"{"a":1,"x":  {"b":2}}"#, "missing"),
        ("/01", "[1,2]", "missing"),
        ("/-", "[1,2]", "missing"),
        ("/2", "[1,2]", "missing"),
        ("/a", r#"{"a":null}"#, "malformed"),
        ("/a", r#"{"a":{}}"#, "malformed"),
        ("/a", r#"{"a":[1]}"#, "malformed"),
        ("/a", r#"{"a":1.0}"#, "malformed"),
        ("/a", r#"{"a":1e3}"#, "malformed"),
        ("/a", r#"{"a":01}"#, "malformed"),
        ("/a", r#"{"a":-}"#, "malformed"),
        ("/a", r#"{"a":1"#, "malformed"),
        ("/a", r#"{"a":"x"#, "malformed"),
        ("/a", r#"{"a":tru}"#, "malformed"),
        ("/a", r#"{"a":"\ud800"}"#, "malformed"),
        ("/a", r#"{"a":"\ud800\u0061"}"#, "malformed"),
        ("/a", r#"{"a":"\udc00"}"#, "malformed"),
        ("/a", "{\"a\":\"x\ny\"}", "malformed"),
        ("/a", r#"{"b":1;"a":2}"#, "malformed"),
        ("/a", r#"{"b":1,}"#, "malformed"),
        ("/a", r#"{"b":[1,],"a":2}"#, "malformed"),
        ("/a", r#"{"b":[1},"a":2}"#, "malformed"),
        ("/a", r#"{b:1}"#, "malformed"),
        ("/a", r#"{"b" 1}"#, "malformed"),
        ("/a", "\u{feff}{}", "malformed"),
        ("/a", "a=1&b=2", "malformed"),
        ("/a/b", r#"{"a":1,"a":{"b":2}}"#, "malformed"),
        ("/a/b", r#"{"a":{},"\u0061":{"b":2}}"#, "malformed"),
        ("/a", r#"{"a":"12345678901234567"}"#, "oversized"),
        ("/a", r#"{"a":12345678901234567}"#, "oversized"),
        ("/a", r#"{"a":"1234567890123456"}"#, "=1234567890123456"),
    ] {
        assert_eq!(scan(pointer, document), expected, "{pointer} {document}");
    }
    let latin = b"{\"a\":\"\xe4\"}";
    assert_eq!(scan_in("/a", latin, std::iter::empty()), "malformed");
}

/// Found by property tests: the result is the same however the document is split.
#[test]
fn first_of_two_faults_decides() {
    for (pointer, document, expected) in [
        ("/2/", r#"[null,"a",{"":-1558602426875904.0}]"#, "oversized"),
        ("/a", r#"{"a":-155860242687590.0}"#, "malformed"),
        ("/a", r#"{"a":12345678901234567e1}"#, "oversized"),
        ("/a", r#"{"a":12345678901234567x}"#, "oversized"),
        ("/a", r#"{"a":1234567890123456x}"#, "malformed"),
        ("/a", r#"{"a":"12345678901234567\x"}"#, "oversized"),
        ("/a", r#"{"a":"1234567890123456\x"}"#, "malformed"),
        ("/b", r#"{"a":12345678901234567.5e-1,"b":1}"#, "=1"),
    ] {
        assert_eq!(scan(pointer, document), expected, "{pointer} {document}");
    }
}

#[test]
fn nesting_deeper_than_the_limit_is_malformed() {
    let nested = |depth: usize| {
        format!(
            "{{\"b\":{}{},\"a\":1}}",
            "[".repeat(depth),
            "]".repeat(depth)
        )
    };
    assert_eq!(scan("/a", &nested(DEPTH_MAX as usize - 1)), "=1");
    assert_eq!(scan("/a", &nested(DEPTH_MAX as usize)), "malformed");
    let longest = "/a".repeat(TOKENS_MAX);
    let document = "{\"a\":".repeat(TOKENS_MAX) + "1";
    assert_eq!(scan(&longest, &(document + "}")), "=1");
}

#[test]
fn very_long_member_name_is_skipped() {
    let document = format!("{{\"{}\":\"{0}\",\"a\":1}}", "x\\u0061".repeat(50_000));
    assert_eq!(scan("/a", &document), "=1");
}

/// Does the same as `plain_run`, byte by byte.
fn slow_run(text: &[u8]) -> usize {
    let special = |byte: &u8| matches!(byte, b'"' | b'\\') || *byte < 0x20;
    text.iter().position(special).unwrap_or(text.len())
}

/// Returns serde_json's result for the value, in the scanner's format.
fn model(pointer: &str, document: &str) -> Option<String> {
    let value: Value = serde_json::from_str(document).ok()?;
    Some(match value.pointer(pointer) {
        None => "missing".to_owned(),
        Some(Value::String(text)) if text.is_empty() => "missing".to_owned(),
        Some(Value::String(text)) if text.len() > 16 => "oversized".to_owned(),
        Some(Value::String(text)) => format!("={text}"),
        Some(Value::Bool(flag)) => format!("={flag}"),
        Some(Value::Number(number)) => number_model(&number.to_string()),
        Some(_) => "malformed".to_owned(),
    })
}

/// Returns the result for a number as written. Too many digits are reported even if a fraction
/// follows.
fn number_model(text: &str) -> String {
    let digits = text.find(['.', 'e', 'E']).unwrap_or(text.len());
    match (digits > 16, digits < text.len()) {
        (true, _) => "oversized".to_owned(),
        (false, true) => "malformed".to_owned(),
        (false, false) => format!("={text}"),
    }
}

fn any_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(|number| Value::from(number % 1_000_000)),
        any::<f32>().prop_map(Value::from),
        "\\PC{0,10}".prop_map(Value::from),
        "[a\"\\\\\n\u{1}\u{1f600}]{0,20}".prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 40, 6, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
            prop::collection::vec(("[abc/~\"\u{e4}]{0,2}", inner), 0..6)
                .prop_map(|members| Value::Object(members.into_iter().collect())),
        ]
    })
}

/// Collects pointers to everything in a document, and some that lead nowhere.
fn pointers(value: &Value, here: &str, out: &mut Vec<String>) {
    out.push(here.to_owned());
    match value {
        Value::Array(elements) => {
            for (index, element) in elements.iter().enumerate() {
                pointers(element, &format!("{here}/{index}"), out);
            }
            out.push(format!("{here}/{}", elements.len()));
        }
        Value::Object(members) => {
            for (name, member) in members {
                let name = name.replace('~', "~0").replace('/', "~1");
                pointers(member, &format!("{here}/{name}"), out);
            }
            out.push(format!("{here}/x"));
        }
        _ => out.push(format!("{here}/a")),
    }
}

proptest! {
    #[test]
    fn scanner_finds_the_same_values_as_serde_json(
        value in any_value(),
        pretty in any::<bool>(),
        pieces in prop::collection::vec(1_usize..20, 1..200),
    ) {
        let document = if pretty {
            serde_json::to_string_pretty(&value).unwrap()
        } else {
            value.to_string()
        };
        let mut all = Vec::new();
        pointers(&value, "", &mut all);
        for pointer in all {
            let found = scan_in(&pointer, document.as_bytes(), pieces.iter().copied().cycle());
            prop_assert_eq!(found, model(&pointer, &document).unwrap(), "{} {}", pointer, document);
        }
    }

    /// If nothing is found, the scanner and serde_json must agree on whether the document is valid.
    #[test]
    fn scanner_rejects_the_same_documents_as_serde_json(
        value in any_value(),
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0_u8..0x7f), 1..3),
        pieces in prop::collection::vec(1_usize..20, 1..50),
    ) {
        let mut document = value.to_string().into_bytes();
        for (place, byte) in edits {
            let place = place.index(document.len());
            document[place] = byte;
        }
        let Ok(document) = String::from_utf8(document) else { return Ok(()) };
        let pointer = "/nowhere";
        let found = scan_in(pointer, document.as_bytes(), pieces.iter().copied().cycle());
        let parsed: Result<Value, _> = serde_json::from_str(&document);
        match parsed {
            Ok(_) => prop_assert_eq!(found, "missing", "{}", document),
            // The input after the root is not read.
            Err(error) if error.to_string().starts_with("trailing characters") => {}
            // A number that does not fit an f64 is still well-formed.
            Err(error) if error.to_string().starts_with("number out of range") => {}
            // An empty document has no key, but is not an error either.
            // A form feed is a blank in ASCII, but not in JSON.
            Err(_) if document.bytes().all(is_blank) => prop_assert_eq!(found, "missing"),
            Err(_) => prop_assert_eq!(found, "malformed", "{}", document),
        }
    }

    #[test]
    fn fuzz_entry_points_accept_arbitrary_bytes(data in prop::collection::vec(any::<u8>(), 0..60)) {
        crate::fuzz::fuzz_json(&data);
        crate::fuzz::fuzz_hello(&data);
    }

    #[test]
    fn plain_run_agrees_with_a_slow_search(text in prop::collection::vec(any::<u8>(), 0..40)) {
        prop_assert_eq!(lexis::plain_run(&text), slow_run(&text));
    }

    #[test]
    fn result_does_not_depend_on_how_the_document_is_split(
        document in "[{}\\[\\]\",:\\\\u0-9a-f.eE+ -]{0,60}",
        pieces in prop::collection::vec(1_usize..8, 1..60),
    ) {
        let whole = scan_in("/a", document.as_bytes(), std::iter::empty());
        let split = scan_in("/a", document.as_bytes(), pieces.iter().copied());
        prop_assert_eq!(whole, split);
    }
}
