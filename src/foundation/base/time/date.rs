//! Conversion between days since 1970-01-01 and dates of the Gregorian calendar, in UTC.
//!
//! Years are counted from March, so that the leap day is the last of its year.

use std::time::Duration;

/// Days from 0000-03-01 to 1970-01-01.
const SHIFT: u64 = 719_468;

/// Returns year, month (1 to 12) and day for a number of days since 1970-01-01.
#[must_use]
pub fn civil_date(days: u64) -> (u64, usize, u64) {
    let shifted = days + SHIFT;
    let era = shifted / 146_097;
    let day_of_era = shifted % 146_097;
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 {
        month_from_march + 3
    } else {
        month_from_march - 9
    };
    let year = era * 400 + year_of_era + u64::from(month <= 2);
    (year, month as usize, day)
}

/// Returns the days since 1970-01-01 for a date of the years 1970 to 9999, if that date exists.
#[must_use]
fn days_since_epoch(year: u64, month: u64, day: u64) -> Option<u64> {
    if !(1970..=9999).contains(&year) || !(1..=12).contains(&month) || day == 0 {
        return None;
    }
    let year_from_march = year - u64::from(month <= 2);
    let month_from_march = (month + 9) % 12;
    let era = year_from_march / 400;
    let year_of_era = year_from_march % 400;
    let day_of_year = (153 * month_from_march + 2) / 5 + day - 1;
    let day_of_era = 365 * year_of_era + year_of_era / 4 - year_of_era / 100 + day_of_year;
    let days = (era * 146_097 + day_of_era).checked_sub(SHIFT)?;
    // Rejects a day beyond the end of its month, such as February 30: it converts back to a date in
    // March.
    (civil_date(days) == (year, usize::try_from(month).ok()?, day)).then_some(days)
}

/// Formats a time since 1970 in whole seconds, as `2000-10-10T13:55:36Z`.
#[must_use]
pub fn time_text(since_1970: Duration) -> String {
    let second = since_1970.as_secs();
    let (year, month, day) = civil_date(second / 86_400);
    let hour = second / 3600 % 24;
    let minute = second / 60 % 60;
    let second = second % 60;
    format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

/// Parses a text in the format of [`time_text`] into the time since 1970; accepts no other format.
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
    let mut numbers = text
        .split(['-', 'T', ':', 'Z'])
        .map_while(|digits| digits.parse::<u64>().ok());
    let days = days_since_epoch(numbers.next()?, numbers.next()?, numbers.next()?)?;
    let hour = numbers.next()?;
    let minute = numbers.next()?;
    let second = numbers.next()?;
    let exists = hour < 24 && minute < 60 && second < 60;
    exists.then(|| Duration::from_secs(days * 86_400 + hour * 3600 + minute * 60 + second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_of_four_centuries_convert_to_dates_and_back() {
        for days in 0..146_097 {
            let (year, month, day) = civil_date(days);
            assert_eq!(days_since_epoch(year, month as u64, day), Some(days));
        }
    }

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
