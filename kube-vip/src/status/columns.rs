//! Renders aligned text tables with optional colour.

use std::fmt::Write as _;

use crate::text::words::printable;

/// Table rendering options.
#[derive(Clone, Copy, Debug, Default)]
pub struct Style {
    /// More columns, counters and notices.
    pub wide: bool,
    /// Use ANSI colours.
    pub colour: bool,
}

/// A table cell. Colour codes do not count towards its width.
pub(crate) struct Cell {
    text: String,
    colour: Option<u8>,
    right: bool,
}

impl Cell {
    pub(crate) fn plain(text: impl AsRef<str>) -> Self {
        Self { text: printable(text.as_ref()).into_owned(), colour: None, right: false }
    }

    pub(crate) fn right(number: &impl ToString) -> Self {
        Self { text: number.to_string(), colour: None, right: true }
    }

    pub(crate) fn paint(&self, style: Style) -> String {
        match self.colour {
            Some(colour) if style.colour => format!("\x1b[{colour}m{}\x1b[0m", self.text),
            _ => self.text.clone(),
        }
    }
}

pub(crate) fn ready(text: &str) -> Cell {
    Cell { colour: Some(32), ..Cell::plain(text) }
}

pub(crate) fn not_ready(text: &str) -> Cell {
    Cell { colour: Some(31), ..Cell::plain(text) }
}

pub(crate) fn optional(value: Option<impl ToString>) -> Cell {
    Cell::plain(value.map_or_else(|| "-".to_owned(), |it| it.to_string()))
}

pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

pub(crate) fn state(state: &str, error: Option<&str>) -> Cell {
    match (state, error) {
        (_, Some(error)) => not_ready(&format!("{state}: {error}")),
        ("bound" | "mapped" | "up", None) => ready(state),
        _ => Cell::plain(state),
    }
}

pub(crate) struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Cell>>,
}

impl Table {
    pub(crate) fn new(columns: &[&str]) -> Self {
        let columns = columns.iter().map(|name| (*name).to_owned()).collect();
        Self { columns, rows: Vec::new() }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Appends the table and a blank line, unless it has no rows.
    pub(crate) fn print(mut self, out: &mut String, style: Style) {
        if self.rows.is_empty() {
            return;
        }
        let bold = |name: &String| Cell { text: name.clone(), colour: Some(1), right: false };
        let mut heading: Vec<Cell> = self.columns.iter().map(bold).collect();
        for (column, cell) in heading.iter_mut().enumerate() {
            cell.right = self.rows.iter().any(|row| row.get(column).is_some_and(|cell| cell.right));
        }
        self.rows.insert(0, heading);
        let width = |column: usize| {
            let cells = self.rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.text.chars().count()).max().unwrap_or(0)
        };
        let widths: Vec<usize> = (0..self.columns.len()).map(width).collect();
        for row in &self.rows {
            let mut line = String::new();
            for (cell, width) in row.iter().zip(&widths) {
                let gap = " ".repeat(width - cell.text.chars().count());
                let text = cell.paint(style);
                let (before, after) =
                    if cell.right { (gap, String::new()) } else { (String::new(), gap) };
                let _ = write!(line, "{before}{text}{after}  ");
            }
            let _ = writeln!(out, "{}", line.trim_end());
        }
        out.push('\n');
    }
}

#[cfg(test)]
mod tests {
    use super::{Cell, Style, Table};

    #[test]
    fn users_text_stays_in_its_cell() {
        let mut table = Table::new(&["NAME", "PORT"]);
        table.row([Cell::plain("a\nb\x1b[31m"), Cell::right(&80)]);
        let mut out = String::new();
        table.print(&mut out, Style { wide: false, colour: true });
        assert_eq!(out.lines().count(), 3, "{out:?}");
        assert!(out.contains("a\u{fffd}b\u{fffd}[31m"), "{out:?}");
    }
}
