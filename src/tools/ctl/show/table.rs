//! Tables whose columns are as wide as their content.

use serde_json::Value;

use crate::controls_terminal;

/// Rows below a header.
pub(in super::super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(in super::super) fn new(heads: &[&str]) -> Self {
        let head = heads.iter().map(|head| (*head).to_owned());
        Table {
            rows: vec![head.collect()],
        }
    }

    pub(in super::super) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Formats the table. The last column is not padded, so that no line ends in spaces.
    pub(in super::super) fn render(&self) -> String {
        let columns = self.rows[0].len();
        let widths: Vec<usize> = (0..columns)
            .map(|column| {
                let cells = self.rows.iter().filter_map(|row| row.get(column));
                cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
            })
            .collect();
        let mut out = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                line.push_str(&format!("{cell:width$}  "));
            }
            out.push_str(line.trim_end());
            out.push('\n');
        }
        out
    }
}

/// Formats a value without quotes; `-` if there is none.
pub(in super::super) fn text(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => in_one_line(text),
        value => value.to_string(),
    }
}

/// Escapes a string if it has characters that would end the line.
pub(in super::super) fn in_one_line(text: &str) -> String {
    if text.contains(controls_terminal) {
        text.escape_debug().to_string()
    } else {
        text.to_owned()
    }
}
