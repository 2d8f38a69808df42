//! Time of day for log lines, in UTC. Both formats are written once per second and then copied.

use std::time::Duration;

use weir_base::time::date::date_time;

const MONTHS: [&str; 12] = [
    "Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec",
];

/// The current second as text, in both formats.
pub struct Timestamp {
    second: u64,
    combined: String,
    rfc3339: [u8; RFC3339_BYTES],
}

/// Length of the text in RFC 3339 format; constant, so that copying it needs no function call.
const RFC3339_BYTES: usize = 19;

impl Default for Timestamp {
    fn default() -> Self {
        let mut stamp = Timestamp {
            second: 0,
            combined: String::new(),
            rfc3339: [b'0'; RFC3339_BYTES],
        };
        stamp.render(0);
        stamp
    }
}

impl Timestamp {
    /// Returns the time as in the combined format: `10/Oct/2000:13:55:36 +0000`.
    #[inline]
    pub(crate) fn combined(&mut self, unix_micros: u64) -> &[u8] {
        self.turn_to(unix_micros);
        self.combined.as_bytes()
    }

    /// Returns `2000-10-10T13:55:36`, without a fraction and without a zone.
    #[inline]
    pub fn rfc3339(&mut self, unix_micros: u64) -> &[u8; RFC3339_BYTES] {
        self.turn_to(unix_micros);
        &self.rfc3339
    }

    #[inline]
    fn turn_to(&mut self, unix_micros: u64) {
        let second = unix_micros / 1_000_000;
        if second != self.second {
            self.render(second);
        }
    }

    #[cold]
    fn render(&mut self, second: u64) {
        self.second = second;
        let time = date_time(Duration::from_secs(second));
        let (year, month, day) = time.to_calendar_date();
        let (hour, minute, sec) = time.as_hms();
        let name = MONTHS[month as usize - 1];
        self.combined = format!("{day:02}/{name}/{year}:{hour:02}:{minute:02}:{sec:02} +0000");
        let text = format!("{}T{hour:02}:{minute:02}:{sec:02}", time.date());
        if let Ok(text) = text.as_bytes().try_into() {
            self.rfc3339 = text;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn dates_agree_with_httpdate_over_two_centuries() {
        let mut stamp = Timestamp::default();
        for step in 0..80_000_u64 {
            let second = step * 86_399;
            let expected = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(second));
            // "Sun, 06 Nov 1994 08:49:37 GMT"
            let (day, month, year) = (&expected[5..7], &expected[8..11], &expected[12..16]);
            let wanted = format!("{day}/{month}/{year}:{} +0000", &expected[17..25]);
            assert_eq!(
                stamp.combined(second * 1_000_000 + 999_999),
                wanted.as_bytes()
            );
        }
    }

    #[test]
    fn both_formats_are_updated_when_the_second_changes() {
        let mut stamp = Timestamp::default();
        assert_eq!(stamp.rfc3339(0), b"1970-01-01T00:00:00");
        assert_eq!(stamp.rfc3339(1_709_251_199_000_000), b"2024-02-29T23:59:59");
        assert_eq!(
            stamp.combined(1_709_251_200_000_000),
            b"01/Mar/2024:00:00:00 +0000"
        );
    }
}
