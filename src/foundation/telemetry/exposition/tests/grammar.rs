//! Parses a whole page of the text format 0.0.4 strictly: a page that passes has no line that a
//! scraper could reject.

use std::collections::{BTreeMap, HashSet};

pub(super) type Labels = Vec<(String, String)>;

/// A line that is not a comment.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) name: String,
    pub(super) labels: Labels,
    pub(super) value: f64,
}

#[derive(Debug, Default)]
pub(super) struct Family {
    pub(super) kind: String,
    pub(super) samples: Vec<Sample>,
}

/// Parses `page`, or panics with the line that breaks a rule.
pub(super) fn read(page: &str) -> BTreeMap<String, Family> {
    assert!(page.ends_with('\n'));
    let mut families = BTreeMap::<String, Family>::new();
    let mut current = (String::new(), HashSet::new());
    for line in page.split_terminator('\n') {
        match line.strip_prefix("# ") {
            Some(descriptor) => describe(descriptor, &mut families, &mut current),
            None => {
                let mut cursor = Cursor(line);
                let sample = cursor.sample();
                assert!(cursor.0.is_empty(), "{:?} follows: {line}", cursor.0);
                let family = families.get_mut(&current.0).expect("a family comes first");
                assert!(!family.kind.is_empty(), "TYPE comes before samples: {line}");
                assert!(
                    suffixes(&family.kind)
                        .iter()
                        .any(|suffix| sample.name == format!("{}{suffix}", current.0)),
                    "{line} is in family {}",
                    current.0
                );
                family.samples.push(sample);
            }
        }
    }
    check_names(&families);
    for (name, family) in &families {
        check_family(name, family);
    }
    families
}

/// Reads `TYPE`, `HELP` or `UNIT` of a family. Each may occur once; they must be consecutive and
/// precede the samples.
fn describe(
    descriptor: &str,
    families: &mut BTreeMap<String, Family>,
    current: &mut (String, HashSet<String>),
) {
    let (word, rest) = descriptor.split_once(' ').expect("a descriptor");
    let (name, text) = rest.split_once(' ').expect("a name and its text");
    assert!(is_name(name), "{descriptor}");
    if current.0 != name {
        *current = (name.to_owned(), HashSet::new());
        let fresh = families.insert(name.to_owned(), Family::default());
        assert!(fresh.is_none(), "family {name} comes twice");
    }
    assert!(current.1.insert(word.to_owned()), "repeated: {descriptor}");
    let family = families.get_mut(name).expect("just seen");
    assert!(
        family.samples.is_empty(),
        "{descriptor} comes after samples"
    );
    match word {
        "HELP" => assert!(!text.is_empty() && !text.contains('\\'), "{descriptor}"),
        "TYPE" => {
            let known = ["counter", "gauge", "histogram"];
            assert!(known.contains(&text), "{descriptor}");
            text.clone_into(&mut family.kind);
        }
        _ => panic!("unknown descriptor: {descriptor}"),
    }
}

/// Returns the suffixes of sample names in a family.
fn suffixes(kind: &str) -> &'static [&'static str] {
    match kind {
        "histogram" => &["_bucket", "_sum", "_count"],
        _ => &[""],
    }
}

/// Checks that no sample of a family has the name of another family or of its samples.
fn check_names(families: &BTreeMap<String, Family>) {
    let mut taken = HashSet::new();
    for (name, family) in families {
        for suffix in suffixes(&family.kind) {
            let name = format!("{name}{suffix}");
            assert!(!taken.contains(&name), "two families claim {name}");
            taken.insert(name);
        }
    }
}

fn check_family(name: &str, family: &Family) {
    let mut seen = HashSet::new();
    for Sample {
        name,
        labels,
        value,
    } in &family.samples
    {
        assert!(seen.insert((name, labels)), "{name}{labels:?} comes twice");
        let mut keys = HashSet::new();
        assert!(labels.iter().all(|(key, _)| keys.insert(key)), "{labels:?}");
        let may_fall = family.kind == "gauge";
        assert!(may_fall || *value >= 0.0, "{name} is {value}");
    }
    if family.kind == "histogram" {
        check_histogram(name, &family.samples);
    }
}

/// Checks that the buckets of a metric rise to the last, `+Inf`, which equals its count.
fn check_histogram(name: &str, samples: &[Sample]) {
    let mut rest = samples.iter().peekable();
    while let Some(first) = rest.peek() {
        let labels = &first.labels[..first.labels.len() - 1];
        let (mut bound, mut count) = (f64::NEG_INFINITY, 0.0);
        while let Some(bucket) = rest.next_if(|next| next.name.ends_with("_bucket")) {
            let (key, le) = bucket.labels.last().expect("le");
            let le = if le == "+Inf" {
                f64::INFINITY
            } else {
                le.parse().unwrap()
            };
            assert_eq!(
                (&**key, &bucket.labels[..labels.len()]),
                ("le", labels),
                "{name}"
            );
            assert!(le > bound && bucket.value >= count, "{name}: {bucket:?}");
            (bound, count) = (le, bucket.value);
        }
        assert!(bound.is_infinite(), "{name} has no bucket without a bound");
        for end in ["_sum", "_count"] {
            let sample = rest.next().expect("a sum and a count");
            assert_eq!(
                (&*sample.name, &*sample.labels),
                (&*format!("{name}{end}"), labels)
            );
            assert!(
                end == "_sum" || (sample.value - count).abs() < f64::EPSILON,
                "{name}"
            );
        }
    }
}

fn is_name(text: &str) -> bool {
    let first = |byte: u8| byte.is_ascii_alphabetic() || byte == b'_' || byte == b':';
    text.bytes().next().is_some_and(first)
        && text
            .bytes()
            .all(|byte| first(byte) || byte.is_ascii_digit())
}

/// The unread part of a line.
struct Cursor<'a>(&'a str);

impl Cursor<'_> {
    fn sample(&mut self) -> Sample {
        let name = self.until(|c| c == '{' || c == ' ').to_owned();
        assert!(is_name(&name), "{name}");
        let labels = if self.0.starts_with('{') {
            self.labels()
        } else {
            Labels::new()
        };
        self.expect(" ");
        let value = self.number();
        Sample {
            name,
            labels,
            value,
        }
    }

    fn labels(&mut self) -> Labels {
        let mut labels = Labels::new();
        self.expect("{");
        while !self.0.starts_with('}') {
            if !labels.is_empty() {
                self.expect(",");
            }
            let name = self.until(|c| c == '=').to_owned();
            assert!(is_name(&name) && !name.contains(':'), "label {name:?}");
            self.expect("=\"");
            labels.push((name, self.escaped()));
        }
        self.expect("}");
        labels
    }

    /// Reads a value up to and including its closing quote.
    fn escaped(&mut self) -> String {
        let mut value = String::new();
        let mut chars = self.0.char_indices();
        loop {
            match chars.next().expect("a closing quote") {
                (at, '"') => {
                    self.0 = &self.0[at + 1..];
                    return value;
                }
                (_, '\\') => match chars.next().expect("an escaped character").1 {
                    'n' => value.push('\n'),
                    c @ ('\\' | '"') => value.push(c),
                    c => panic!("unknown escape {c}"),
                },
                (_, c) => value.push(c),
            }
        }
    }

    fn number(&mut self) -> f64 {
        let text = self.until(|c| c == ' ');
        let plain = |c: char| c.is_ascii_digit() || "+-.eE".contains(c);
        assert!(text.chars().all(plain), "number {text:?}");
        text.parse().unwrap_or_else(|_| panic!("number {text:?}"))
    }

    fn until(&mut self, ends: impl Fn(char) -> bool) -> &str {
        let (before, after) = self.0.split_at(self.0.find(ends).unwrap_or(self.0.len()));
        self.0 = after;
        before
    }

    fn expect(&mut self, text: &str) {
        let rest = self.0.strip_prefix(text);
        self.0 = rest.unwrap_or_else(|| panic!("{text:?} instead of {:?}", self.0));
    }
}
