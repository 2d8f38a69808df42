//! Timestamps in UTC, in the one form of RFC 3339 that weir writes.

use std::time::Duration;

use time::{Date, Month, UtcDateTime};

/// Returns the date and time for a time since 1970, in whole seconds. Later times than the end of
/// the year 9999 are clamped to it.
#[must_use]
pub fn date_time(since_1970: Duration) -> UtcDateTime {
    let seconds = i64::try_from(since_1970.as_secs()).unwrap_or(i64::MAX);
    UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX)
}

/// Formats a time since 1970 in whole seconds, as `2000-10-10T13:55:36Z`.
#[must_use]
pub fn time_text(since_1970: Duration) -> String {
    let time = date_time(since_1970);
    let (hour, minute, second) = time.as_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
}

/// Parses a string in the format of [`time_text`] into the time since 1970; accepts no other
/// format.
#[must_use]
pub fn parse_timestamp(text: &str) -> Option<Duration> {
    const SHAPE: &[u8] = b"dddd-dd-ddTdd:dd:ddZ";
    let bytes = text.as_bytes();
    if bytes.len() != SHAPE.len()
        || !bytes.iter().zip(SHAPE).all(|(byte, shape)| match shape {
            b'd' => byte.is_ascii_digit(),
            other => byte == other,
        })
    {
        return None;
    }
    let number = |at: usize| text[at..at + 2].parse::<u8>().ok();
    let month = Month::try_from(number(5)?).ok()?;
    let date = Date::from_calendar_date(text[..4].parse().ok()?, month, number(8)?).ok()?;
    let time = date.with_hms(number(11)?, number(14)?, number(17)?).ok()?;
    let seconds = time.as_utc().unix_timestamp().try_into().ok()?;
    Some(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_times_parse_to_the_same_time() {
        for second in [
            0,
            951_782_399,
            1_709_251_199,
            1_796_000_000,
            253_402_300_799,
        ] {
            let time = Duration::from_secs(second);
            assert_eq!(parse_timestamp(&time_text(time)), Some(time));
        }
        assert_eq!(
            time_text(Duration::from_millis(1_709_251_199_999)),
            "2024-02-29T23:59:59Z"
        );
    }

    #[test]
    fn invalid_times_are_rejected() {
        for text in [
            "",
            "2023-02-29T00:00:00Z",
            "2024-13-01T00:00:00Z",
            "2024-01-00T00:00:00Z",
            "2024-01-01T24:00:00Z",
            "2024-01-01T00:00:60Z",
            "1969-12-31T23:59:59Z",
            "2024-01-01T00:00:00",
            "2024-01-01T00:00:00+01:00",
            "2024-01-01 00:00:00Z",
            "+024-01-01T00:00:00Z",
            "2024-01-01T00:00:00.5Z",
        ] {
            assert_eq!(parse_timestamp(text), None, "{text}");
        }
    }
}
