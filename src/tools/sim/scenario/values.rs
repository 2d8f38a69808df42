//! Single values of a scenario file, with their ranges.

use std::ops::RangeInclusive;

use weir_config::problem::Reader;

use super::section::Section;

/// Times may be shorter than in a configuration, and may have a fraction: "0.5ms", "250us".
const UNITS: [(&str, f64); 5] = [
    ("us", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("m", 60.0),
    ("h", 3600.0),
];

/// Parses a number and a unit to seconds.
fn parse_seconds(text: &str) -> Option<f64> {
    let end = text.find(|letter: char| letter.is_ascii_alphabetic())?;
    let (number, unit) = text.split_at(end);
    let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let number: f64 = number.parse().ok()?;
    (number >= 0.0 && number.is_finite()).then_some(number * factor)
}

/// Reads an optional time in seconds.
pub(super) fn time_if(
    section: &mut Section<'_>,
    key: &'static str,
    problems: &mut Reader<'_>,
) -> Option<f64> {
    let written = section.text(key, "\"20ms\"", problems)?;
    let seconds = parse_seconds(&written.value);
    if seconds.is_none() {
        let what = format!("{:?} is not a duration", written.value);
        let fix = "write a number and a unit: \"250us\", \"0.5ms\", \"20s\", \"5m\"";
        problems.error(written.at, what, fix);
    }
    seconds
}

/// Reads a time in seconds.
pub(super) fn time(
    section: &mut Section<'_>,
    key: &'static str,
    default: f64,
    problems: &mut Reader<'_>,
) -> f64 {
    time_if(section, key, problems).unwrap_or(default)
}

/// Reads an optional number within a range.
pub(super) fn number_if(
    section: &mut Section<'_>,
    key: &'static str,
    bounds: RangeInclusive<f64>,
    problems: &mut Reader<'_>,
) -> Option<f64> {
    let written = section.number(key, &bounds.start().to_string(), problems)?;
    if bounds.contains(&written.value) {
        return Some(written.value);
    }
    let what = format!("{} is out of bounds", written.value);
    let fix = format!("write {} to {}", bounds.start(), bounds.end());
    problems.error(written.at, what, fix);
    None
}

/// Reads a number within a range.
pub(super) fn number(
    section: &mut Section<'_>,
    key: &'static str,
    default: f64,
    bounds: RangeInclusive<f64>,
    problems: &mut Reader<'_>,
) -> f64 {
    number_if(section, key, bounds, problems).unwrap_or(default)
}

/// Reads an optional integer within a range.
pub(super) fn count_if(
    section: &mut Section<'_>,
    key: &'static str,
    bounds: RangeInclusive<i64>,
    problems: &mut Reader<'_>,
) -> Option<usize> {
    let written = section.integer(key, &bounds.start().to_string(), problems)?;
    if !bounds.contains(&written.value) {
        let what = format!("{} is out of bounds", written.value);
        let fix = format!("write {} to {}", bounds.start(), bounds.end());
        problems.error(written.at, what, fix);
    }
    usize::try_from(written.value).ok()
}

/// Reads an integer within a range.
pub(super) fn count(
    section: &mut Section<'_>,
    key: &'static str,
    default: usize,
    bounds: RangeInclusive<i64>,
    problems: &mut Reader<'_>,
) -> usize {
    count_if(section, key, bounds, problems).unwrap_or(default)
}

/// Reads a boolean.
pub(super) fn flag(
    section: &mut Section<'_>,
    key: &'static str,
    default: bool,
    problems: &mut Reader<'_>,
) -> bool {
    let written = section.boolean(key, problems);
    written.map_or(default, |written| written.value)
}

/// Reads an optional value that is one of a few words.
pub(super) fn word<T: Copy>(
    section: &mut Section<'_>,
    key: &'static str,
    words: &[(&'static str, T)],
    problems: &mut Reader<'_>,
) -> Option<T> {
    let first = words.first().map_or("", |(word, _)| word);
    let written = section.text(key, &format!("\"{first}\""), problems)?;
    let found = words.iter().find(|(word, _)| *word == written.value);
    if found.is_none() {
        let known: Vec<&str> = words.iter().map(|(word, _)| *word).collect();
        let what = format!("{:?} is unknown", written.value);
        problems.error(
            written.at,
            what,
            format!("write one of {}", known.join(", ")),
        );
    }
    found.map(|(_, value)| *value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_unit_and_may_have_a_fraction() {
        assert_eq!(parse_seconds("0.5ms"), Some(0.0005));
        assert_eq!(parse_seconds("20s"), Some(20.0));
        assert_eq!(parse_seconds("2m"), Some(120.0));
        for wrong in ["20", "s", "-1s", "1 day", "", "infs", "1h30m"] {
            assert_eq!(parse_seconds(wrong), None, "{wrong}");
        }
    }
}
