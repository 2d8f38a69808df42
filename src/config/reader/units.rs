//! Parses and prints durations and sizes with units.
//!
//! Durations without a unit are rejected: other proxies read them as seconds or as milliseconds, a
//! difference that operators who migrate would only notice in production. "64k" is rejected for the
//! same reason; KiB is 1024 bytes, KB is 1000.

use std::time::Duration;

/// An error message for an invalid string, and a suggested fix.
pub(crate) type Complaint = (String, String);

const DURATION_UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Days are accepted, but shown as hours, which all tools understand.
const DAYS: (&str, u64) = ("d", 86_400_000);

const SIZE_UNITS: [(&str, u64); 7] = [
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("B", 1),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("KB", 1_000),
];

/// Regular expressions for the strings that `duration` and `size` accept.
pub(crate) const DURATION_PATTERN: &str = "([0-9]+(d|h|m|s|ms))+";
pub(crate) const SIZE_PATTERN: &str = "[0-9]+([KMG]i?)?B";

/// Units, each with its common misspellings.
const DURATION_SLIPS: [(&str, &str); 5] = [
    ("d", "d day days"),
    ("h", "h hour hours hr"),
    ("m", "m min mins minute minutes"),
    ("s", "s sec second seconds secs"),
    ("ms", "ms msec"),
];

/// Parses a number with a unit, or several with the largest unit first: "500ms", "10s", "1h30m".
pub(crate) fn duration(text: &str) -> Result<Duration, Complaint> {
    let mut rest = text;
    let mut millis = 0_u64;
    let mut units = std::iter::once(&DAYS).chain(&DURATION_UNITS);
    while !rest.is_empty() {
        let (number, unit, after) = split(rest);
        let factor = units
            .find(|(name, _)| *name == unit)
            .map(|(_, factor)| *factor);
        let (Ok(number), Some(factor)) = (number.parse::<u64>(), factor) else {
            return Err(duration_rejection(text, number, unit));
        };
        millis = number
            .checked_mul(factor)
            .and_then(|part| millis.checked_add(part))
            .ok_or_else(|| too_large(text))?;
        rest = after;
    }
    if text.is_empty() {
        return Err(duration_rejection(text, "", ""));
    }
    Ok(Duration::from_millis(millis))
}

/// Formats a duration in the largest unit that represents it exactly.
#[must_use]
pub fn duration_text(duration: &Duration) -> String {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    for (unit, factor) in DURATION_UNITS {
        if millis >= factor && millis % factor == 0 {
            return format!("{}{unit}", millis / factor);
        }
    }
    "0s".to_owned()
}

/// Parses a number and a unit: "16KiB", "10MB".
pub(super) fn size(text: &str) -> Result<u64, Complaint> {
    let (number, unit, after) = split(text);
    let factor = SIZE_UNITS.iter().find(|(name, _)| *name == unit);
    match factor {
        Some((_, factor)) if !number.is_empty() && after.is_empty() => {
            let number = number.parse::<u64>().map_err(|_| too_large(text))?;
            number.checked_mul(*factor).ok_or_else(|| too_large(text))
        }
        _ => Err(size_rejection(text, number, unit)),
    }
}

fn too_large(text: &str) -> Complaint {
    let fix = "write a smaller value".to_owned();
    (format!("{text:?} is too large"), fix)
}

/// Formats a size in the largest binary unit that represents it exactly.
#[must_use]
pub fn size_text(bytes: &u64) -> String {
    for (unit, factor) in &SIZE_UNITS[..4] {
        if *bytes >= *factor && bytes.is_multiple_of(*factor) {
            return format!("{}{unit}", bytes / factor);
        }
    }
    "0B".to_owned()
}

/// Splits a string into leading digits, the letters after them, and the rest.
fn split(text: &str) -> (&str, &str, &str) {
    let digits = text
        .find(|c: char| !c.is_ascii_digit())
        .unwrap_or(text.len());
    let (number, rest) = text.split_at(digits);
    let letters = rest
        .find(|c: char| c.is_ascii_digit())
        .unwrap_or(rest.len());
    let (unit, rest) = rest.split_at(letters);
    (number, unit, rest)
}

fn duration_rejection(text: &str, number: &str, unit: &str) -> Complaint {
    let what = format!("{text:?} is not a duration");
    let word = unit.trim().to_ascii_lowercase();
    let mut units = DURATION_SLIPS.iter();
    let known = units.find(|(_, slips)| slips.split(' ').any(|slip| slip == word));
    let is_one_number = !number.is_empty() && text.trim() == format!("{number}{unit}").trim();
    let fix = if is_one_number && let Some((unit, _)) = known {
        format!("write \"{number}{unit}\"")
    } else if is_one_number && unit.is_empty() {
        format!("add the unit: \"{number}s\" or \"{number}ms\"")
    } else {
        "write whole numbers with units, largest first: \"500ms\", \"10s\", \"1h30m\"".into()
    };
    (what, fix)
}

fn size_rejection(text: &str, number: &str, unit: &str) -> Complaint {
    let what = format!("{text:?} is not a valid size");
    let whole = text.trim() == format!("{number}{unit}").trim() && !number.is_empty();
    let letter = unit
        .trim()
        .chars()
        .next()
        .map(|letter| letter.to_ascii_uppercase());
    let fix = match letter {
        Some(letter @ ('G' | 'K' | 'M')) if whole => {
            let binary = with_bytes(&format!("{number}{letter}iB"));
            let decimal = with_bytes(&format!("{number}{letter}B"));
            format!("write {binary} or {decimal}")
        }
        Some('B') if whole => format!("write \"{number}B\""),
        None if whole => format!("add the unit: \"{number}B\" or \"{number}KiB\""),
        _ => "write a whole number with a unit: \"512B\", \"16KiB\", \"10MB\"".to_owned(),
    };
    (what, fix)
}

/// Quotes a size, and adds the number of bytes that it stands for.
fn with_bytes(written: &str) -> String {
    match size(written) {
        Ok(bytes) => format!("\"{written}\" ({bytes} bytes)"),
        Err(_) => format!("\"{written}\" (far too many bytes)"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_have_units() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("1h30m"), Ok(Duration::from_secs(5400)));
        assert_eq!(duration("0s"), Ok(Duration::ZERO));
        for (text, fix) in [
            ("30", "add the unit: \"30s\" or \"30ms\""),
            ("30 s", "write \"30s\""),
            ("5min", "write \"5m\""),
            ("5S", "write \"5s\""),
        ] {
            assert_eq!(
                duration(text).map_err(|rejection| rejection.1),
                Err(fix.to_owned())
            );
        }
        for text in [
            "",
            "s",
            "1.5s",
            "-1s",
            "1m1h",
            "1s1s",
            "5s ",
            "99999999999999999999s",
        ] {
            assert!(duration(text).is_err(), "{text:?}");
        }
        assert!(duration("18446744073709551615h").is_err());
    }

    #[test]
    fn sizes_are_clear() {
        assert_eq!(size("16KiB"), Ok(16384));
        assert_eq!(size("10MB"), Ok(10_000_000));
        assert_eq!(size("7B"), Ok(7));
        let fix = size("64k").unwrap_err().1;
        assert_eq!(
            fix,
            "write \"64KiB\" (65536 bytes) or \"64KB\" (64000 bytes)"
        );
        assert_eq!(size("9").unwrap_err().1, "add the unit: \"9B\" or \"9KiB\"");
        for text in [
            "",
            "KiB",
            "1.5KiB",
            "-1B",
            "1KiB1B",
            "1 KiB",
            "99999999999999999999B",
            "99999999999999999999KiB",
            "99999999999999999999k",
        ] {
            assert!(size(text).is_err(), "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn what_is_printed_is_read_back(number in 0_u64..=1 << 40) {
            let time = Duration::from_millis(number);
            prop_assert_eq!(duration(&duration_text(&time)), Ok(time));
            prop_assert_eq!(size(&size_text(&number)), Ok(number));
        }

        #[test]
        fn no_text_upsets_the_readers(text in ".*") {
            let _ = (duration(&text), size(&text));
        }
    }
}
