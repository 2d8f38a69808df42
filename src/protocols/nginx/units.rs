//! Times and sizes. HAProxy writes them like nginx.

/// Parses a time such as "90s" or "1h30m" to milliseconds. A plain number has the unit `plain`.
pub fn milliseconds(text: &str, plain: u64) -> Option<u64> {
    const DAY: u64 = 86_400_000;
    let mut sum = 0_u64;
    let mut rest = text;
    loop {
        let digits = rest.find(|c: char| !c.is_ascii_digit());
        let (number, after) = rest.split_at(digits.unwrap_or(rest.len()));
        let letters = after.find(|c: char| c.is_ascii_digit());
        let (unit, after) = after.split_at(letters.unwrap_or(after.len()));
        let number: u64 = number.parse().ok()?;
        let part = match unit.trim() {
            "" => number.checked_mul(plain),
            "us" => Some(number.div_ceil(1000)),
            "ms" => Some(number),
            "s" => number.checked_mul(1000),
            "m" | "min" => number.checked_mul(60_000),
            "h" => number.checked_mul(3_600_000),
            "d" => number.checked_mul(DAY),
            "w" => number.checked_mul(7 * DAY),
            "M" => number.checked_mul(30 * DAY),
            "y" => number.checked_mul(365 * DAY),
            _ => None,
        };
        sum = sum.checked_add(part?)?;
        rest = after;
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Parses a size such as "10m" to bytes.
pub fn bytes(text: &str) -> Option<u64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let shift = match &*text[number.len()..].to_ascii_lowercase() {
        "" => 0,
        "k" => 10,
        "m" => 20,
        "g" => 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(1 << shift)
}

/// Returns the `Cache-Control` that `expires` sets for a time.
pub fn cache_control(time: &str) -> Option<String> {
    if time == "epoch" || time.starts_with('-') {
        return Some("no-cache".to_owned());
    }
    let time = if time == "max" {
        "10y"
    } else {
        time.trim_start_matches('+')
    };
    Some(format!("max-age={}", milliseconds(time, 1000)? / 1000))
}
