//! Text that comes from files.

const BYTE_ORDER_MARK: char = '\u{feff}';

/// Removes the byte order mark with which some editors begin a file. Files are often concatenated,
/// so it may be at the start of any line.
#[must_use]
pub fn without_byte_order_marks(text: String) -> String {
    if !text.contains(BYTE_ORDER_MARK) {
        return text;
    }
    text.split_inclusive('\n')
        .map(|line| line.trim_start_matches(BYTE_ORDER_MARK))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_are_removed_only_where_a_file_can_begin() {
        let text = "\u{feff}a\r\n\u{feff}b\u{feff}c\n".to_owned();
        assert_eq!(without_byte_order_marks(text), "a\r\nb\u{feff}c\n");
    }
}
