//! Formats numbers with a unit.

/// Formats a number with three significant digits.
fn digits(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

/// Formats a number with a decimal prefix.
pub(super) fn count(value: f64) -> String {
    let size = value.abs();
    if size >= 1e6 {
        format!("{}M", digits(value / 1e6))
    } else if size >= 1e4 {
        format!("{}k", digits(value / 1e3))
    } else if value == value.trunc() {
        format!("{value:.0}")
    } else {
        digits(value)
    }
}

/// Formats a number of bytes with a binary prefix.
pub(super) fn bytes(value: f64) -> String {
    let mut size = value;
    for unit in ["B", "KiB", "MiB"] {
        if size < 1000.0 {
            return format!(
                "{} {unit}",
                if unit == "B" {
                    format!("{size:.0}")
                } else {
                    digits(size)
                }
            );
        }
        size /= 1024.0;
    }
    format!("{} GiB", digits(size))
}

/// Formats a number of microseconds as a duration; `-` if it is unknown.
pub(super) fn micros(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value < 1e3 => format!("{value:.0}us"),
        Some(value) if value < 1e6 => format!("{}ms", digits(value / 1e3)),
        Some(value) => format!("{}s", digits(value / 1e6)),
    }
}

/// Formats a number of seconds in its one or two largest units, rounded down: 59s, 12min, 3h05,
/// 2d04h.
pub(super) fn span(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}min", seconds / 60),
        3600..86400 => format!("{}h{:02}", seconds / 3600, seconds / 60 % 60),
        _ => format!("{}d{:02}h", seconds / 86400, seconds / 3600 % 24),
    }
}
