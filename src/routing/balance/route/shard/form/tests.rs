//! Forms as browsers send them, and forms that backends read differently.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;

/// Returns the result, as text, for a form that arrives in pieces of these lengths.
fn scan_in(name: &str, form: &[u8], mut pieces: impl Iterator<Item = usize>) -> String {
    let mut scanner = FormScanner::new(8);
    let mut rest = form;
    while !rest.is_empty() {
        let length = pieces.next().unwrap_or(rest.len()).clamp(1, rest.len());
        let (piece, after) = rest.split_at(length);
        rest = after;
        if scanner.feed(name, piece) == Scan::Done {
            break;
        }
        assert_eq!(scanner.key(), Extracted::Unread);
        assert!(scanner.field.len() <= FIELD_BYTES_MAX + 1);
    }
    scanner.finish(name);
    match scanner.key() {
        Extracted::Key(key) => format!("={}", String::from_utf8_lossy(key)),
        other => format!("{other:?}").to_lowercase(),
    }
}

/// Returns the result for the whole form, which must equal that for single bytes.
#[track_caller]
fn scan(name: &str, form: &str) -> String {
    let whole = scan_in(name, form.as_bytes(), std::iter::empty());
    let bytewise = scan_in(name, form.as_bytes(), std::iter::repeat(1));
    assert_eq!(whole, bytewise, "{form}");
    whole
}

#[test]
fn value_is_decoded_as_backends_decode_it() {
    for (form, expected) in [
        ("id=a", "=a"),
        ("x=1&id=a&y=2", "=a"),
        ("&&id=a&", "=a"),
        ("id=a+b%2B", "=a b+"),
        ("%69%64=%61", "=a"),
        ("id=a=b", "=a=b"),
        ("id=a%26b%3bc", "=a&b;c"),
        ("id=%00\r\n", "=\0\r\n"),
        ("id=%c3%A4", "=\u{e4}"),
        ("", "missing"),
        ("id", "missing"),
        ("id=", "missing"),
        ("ID=a", "missing"),
        ("id[]=a&xid=a&idx=a&=id", "missing"),
        ("i%d=a", "missing"),
        ("id=12345678", "=12345678"),
        ("id=%31%32%33%34%35%36%37%38", "=12345678"),
        ("id=123456789", "oversized"),
    ] {
        assert_eq!(scan("id", form), expected, "{form}");
    }
    assert_eq!(scan("a b", "a+b=1&a%20b=1"), "=1");
}

#[test]
fn form_that_backends_read_differently_is_malformed() {
    for (form, expected) in [
        ("id=a&id=a", "=a"),
        ("id=a&id=%61", "=a"),
        ("id=a&id=b", "malformed"),
        ("id=a&x=1&%69d=b", "malformed"),
        ("id=&id=b", "malformed"),
        ("id&id=b", "malformed"),
        ("id=a%", "malformed"),
        ("id=a%4", "malformed"),
        ("id=%zz", "malformed"),
        ("id=a;x=1", "malformed"),
        ("id=a;", "malformed"),
        ("x=1;id=a", "malformed"),
        ("id=a&x=1;id=b", "malformed"),
        ("x=1;y=2&id=a", "=a"),
        ("id=a&x=1;y", "=a"),
    ] {
        assert_eq!(scan("id", form), expected, "{form}");
    }
}

#[test]
fn long_fields_are_read_with_bounded_memory() {
    let long = "x".repeat(3 * FIELD_BYTES_MAX);
    for (form, expected) in [
        (format!("{long}={long}&id=a&{long}"), "=a"),
        (format!("x={long}&id=a"), "=a"),
        (format!("id={long}"), "oversized"),
        (format!("id=a&id={long}"), "oversized"),
        (format!("x={long};id=a"), "malformed"),
    ] {
        let form = form.as_bytes();
        for size in [1, 1448, usize::MAX] {
            let found = scan_in("id", form, std::iter::repeat(size));
            assert_eq!(found, expected, "{size}");
        }
    }
}

/// Returns the values that a parser of the whole form finds for a name, for each way to separate
/// fields.
fn parse_values(name: &str, form: &str) -> [BTreeSet<Vec<u8>>; 2] {
    let of = |separators: &[char]| {
        let fields = form.split(separators);
        let pairs = fields.map(|field| field.split_once('=').unwrap_or((field, "")));
        let named = pairs.filter(|(own, _)| form_bytes(own.as_bytes()).eq(name.bytes()));
        let values = named.map(|(_, value)| form_bytes(value.as_bytes()).collect::<Vec<_>>());
        // The values as `scan` shows them.
        values
            .map(|value| String::from_utf8_lossy(&value).into_owned().into_bytes())
            .collect()
    };
    [of(&['&']), of(&['&', ';'])]
}

proptest! {
    #[test]
    fn key_is_the_only_value_that_any_backend_reads(
        form in "(id|i%64|x|)(=|)[a%2;]{0,3}(&(id|x|)(=|)[a%6+;]{0,3}){0,4}",
        sizes in prop::collection::vec(1_usize..5, 0..20),
    ) {
        let found = scan("id", &form);
        prop_assert_eq!(&scan_in("id", form.as_bytes(), sizes.into_iter()), &found);
        let [one, other] = parse_values("id", &form);
        match found.strip_prefix('=') {
            Some(key) => {
                let only = BTreeSet::from([key.as_bytes().to_vec()]);
                prop_assert_eq!([&one, &other], [&only, &only], "{}", form);
            }
            None if found == "missing" => {
                prop_assert!(one.union(&other).all(Vec::is_empty), "{}", form);
            }
            None => prop_assert_eq!(&*found, "malformed"),
        }
    }

    #[test]
    fn any_bytes_are_read_without_a_panic(form in prop::collection::vec(any::<u8>(), 0..200)) {
        crate::fuzz::fuzz_form(&form);
    }
}
