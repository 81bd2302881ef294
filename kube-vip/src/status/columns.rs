//! Renders aligned text tables with optional colour.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::text::words::printable;

/// A table with more rows is summarised, unless the style is wide.
const MAX_ROWS: usize = 200;
pub(super) const SUMMARY_ROWS: usize = 40;

/// ANSI colour codes.
const BOLD: u8 = 1;
const RED: u8 = 31;
const GREEN: u8 = 32;

/// Table rendering options.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Style {
    /// More columns, all rows, counters and notices.
    pub wide: bool,
    /// Use ANSI colours.
    pub colour: bool,
}

/// A table cell. Colour codes do not count towards its width.
pub(crate) struct Cell {
    text: String,
    colour: Option<u8>,
    is_right_aligned: bool,
}

impl Cell {
    pub(crate) fn plain(text: impl AsRef<str>) -> Self {
        Self { text: printable(text.as_ref()).into_owned(), colour: None, is_right_aligned: false }
    }

    pub(crate) fn right(number: &impl ToString) -> Self {
        Self { text: number.to_string(), colour: None, is_right_aligned: true }
    }

    /// The cell's text, wrapped in ANSI colour codes if it has a colour and the style allows colours.
    pub(crate) fn paint(&self, style: Style) -> String {
        match self.colour {
            Some(colour) if style.colour => format!("\x1b[{colour}m{}\x1b[0m", self.text),
            _ => self.text.clone(),
        }
    }
}

pub(crate) fn ready(text: &str) -> Cell {
    Cell { colour: Some(GREEN), ..Cell::plain(text) }
}

pub(crate) fn not_ready(text: &str) -> Cell {
    Cell { colour: Some(RED), ..Cell::plain(text) }
}

pub(crate) fn optional(value: Option<impl ToString>) -> Cell {
    Cell::plain(value.map_or_else(|| "-".to_owned(), |value| value.to_string()))
}

/// Formats a duration in the largest unit of which it has at least two, such as `90 s` or `3 h`.
pub(crate) fn duration(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

/// The cell for the state of a DHCP client, UPnP mapping or WireGuard tunnel. It is red and includes the `error` if
/// there is one, and green for a working state.
pub(crate) fn state(state: &str, error: Option<&str>) -> Cell {
    match (state, error) {
        (_, Some(error)) => not_ready(&format!("{state}: {error}")),
        ("bound" | "mapped" | "up", None) => ready(state),
        _ => Cell::plain(state),
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct RowCount {
    pub(super) all: usize,
    pub(super) problems: usize,
}

impl AddAssign for RowCount {
    fn add_assign(&mut self, other: Self) {
        self.all += other.all;
        self.problems += other.problems;
    }
}

/// A row that shows a problem. The order of the fields is the sort order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ProblemRow {
    /// 1 for the first row with this kind of problem, 2 for the second, and so on.
    position_in_kind: usize,
    /// The index of the row that names the entry to which this row belongs.
    entry_row: usize,
    index: usize,
}

pub(crate) struct Table {
    columns: Vec<String>,
    rows: Vec<Vec<Cell>>,
    /// The rows that the agent has not sent.
    pub(super) omitted: RowCount,
}

impl Table {
    pub(crate) fn new(columns: &[&str]) -> Self {
        let columns = columns.iter().map(|name| (*name).to_owned()).collect();
        Self { columns, rows: Vec::new(), omitted: RowCount::default() }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = Cell>) {
        self.rows.push(cells.into_iter().collect());
    }

    /// Appends the table to `out` with aligned columns, followed by a blank line. A table without rows prints nothing,
    /// and a very long one is summarised unless the style is wide.
    pub(crate) fn print(mut self, out: &mut String, style: Style) {
        if self.rows.is_empty() {
            return;
        }

        let is_too_long = !style.wide && self.rows.len() > MAX_ROWS;
        let omitted_note = if is_too_long { Some(self.cut_to_summary()) } else { None };
        self.rows.insert(0, self.heading());

        let widths: Vec<usize> = (0..self.columns.len()).map(|column| self.width(column)).collect();
        for row in &self.rows {
            write_row(out, row, &widths, style);
        }

        if let Some(note) = omitted_note {
            out.push_str(&note);
        }
        out.push('\n');
    }

    /// Returns the column names, each aligned like its column.
    fn heading(&self) -> Vec<Cell> {
        let mut heading = Vec::new();
        for (column, name) in self.columns.iter().enumerate() {
            let is_right_aligned = self.cells(column).any(|cell| cell.is_right_aligned);
            heading.push(Cell { text: name.clone(), colour: Some(BOLD), is_right_aligned });
        }
        heading
    }

    fn width(&self, column: usize) -> usize {
        self.cells(column).map(|cell| cell.text.chars().count()).max().unwrap_or(0)
    }

    fn cells(&self, column: usize) -> impl Iterator<Item = &Cell> {
        self.rows.iter().filter_map(move |row| row.get(column))
    }

    /// Shortens a long table to a few rows, preferring some with each kind of problem. Returns a line that counts the
    /// omitted rows.
    fn cut_to_summary(&mut self) -> String {
        let kept = self.summary_rows();
        for (index, row) in std::mem::take(&mut self.rows).into_iter().enumerate() {
            if kept.contains(&index) {
                self.rows.push(row);
            } else {
                self.omitted += RowCount { all: 1, problems: usize::from(has_problem(&row)) };
            }
        }

        let RowCount { all, problems } = self.omitted;
        format!("{all} more rows, {problems} with a problem; -o json lists all\n")
    }

    /// Chooses the indices of the rows to keep when a long table is summarised, about [`SUMMARY_ROWS`] in all. Rows
    /// with a problem are chosen first, each with the row that names its entry, such as the frontend above a failing
    /// backend.
    fn summary_rows(&self) -> BTreeSet<usize> {
        let mut kept = BTreeSet::new();
        for problem in self.problem_rows() {
            if kept.len() < SUMMARY_ROWS {
                kept.extend([problem.entry_row, problem.index]);
            }
        }

        // Fill up with the first rows.
        let mut index = 0;
        while kept.len() < SUMMARY_ROWS {
            kept.insert(index);
            index += 1;
        }
        kept
    }

    /// Finds the rows that show a problem. They are sorted so that the first row of every kind of problem comes before
    /// the second row of any kind, which keeps rare problems near the front.
    fn problem_rows(&self) -> Vec<ProblemRow> {
        let mut counts_by_kind = BTreeMap::new();
        let mut problems = Vec::new();
        let mut entry_row = 0;
        for (index, row) in self.rows.iter().enumerate() {
            // An entry, such as a frontend, can have several rows. Only the first has text in its first cell.
            let starts_entry = row.first().is_some_and(|cell| !cell.text.is_empty());
            if starts_entry {
                entry_row = index;
            }

            if has_problem(row) {
                let count = counts_by_kind.entry(problem_kind(row)).or_insert(0);
                *count += 1;
                problems.push(ProblemRow { position_in_kind: *count, entry_row, index });
            }
        }

        problems.sort_unstable();
        problems
    }
}

/// Appends a row as one line, with each cell padded to the width of its column and two spaces between columns.
fn write_row(out: &mut String, row: &[Cell], widths: &[usize], style: Style) {
    let mut line = String::new();
    for (cell, width) in row.iter().zip(widths) {
        let padding = " ".repeat(width - cell.text.chars().count());
        let text = cell.paint(style);
        if cell.is_right_aligned {
            let _ = write!(line, "{padding}{text}  ");
        } else {
            let _ = write!(line, "{text}{padding}  ");
        }
    }
    let _ = writeln!(out, "{}", line.trim_end());
}

fn has_problem(row: &[Cell]) -> bool {
    row.iter().any(|cell| cell.colour == Some(RED))
}

/// A key that is equal for rows with the same kind of problem: the words of their red cells, without those that contain
/// digits, such as numbers and addresses.
fn problem_kind(row: &[Cell]) -> Vec<&str> {
    let problems = row.iter().filter(|cell| cell.colour == Some(RED));
    let words = problems.flat_map(|cell| cell.text.split(' '));
    words.filter(|word| !word.bytes().any(|byte| byte.is_ascii_digit())).collect()
}

#[cfg(test)]
mod tests {
    use super::{Cell, Style, Table, not_ready};

    #[test]
    fn a_long_table_shows_its_problems_and_counts_the_rest() {
        let printed = |wide| {
            let mut table = Table::new(&["FRONTEND", "BACKEND"]);
            for number in 0..500 {
                table.row([Cell::plain(format!("f{number}"))]);
                let state = if number == 400 { not_ready("down") } else { Cell::plain("up") };
                table.row([Cell::plain(""), state]);
            }
            let mut out = String::new();
            table.print(&mut out, Style { wide, colour: false });
            out.lines().map(|line| line.trim().to_owned()).collect::<Vec<_>>()
        };
        let rest = "960 more rows, 0 with a problem; -o json lists all";
        assert_eq!(printed(false)[38..], ["up", "f400", "down", rest, ""]);
        assert_eq!(printed(true).len(), 1002);
    }

    #[test]
    fn a_common_problem_does_not_hide_a_rare_one() {
        let mut table = Table::new(&["PROBLEM"]);
        (0..250).for_each(|host| table.row([not_ready(&format!("10.0.0.{host} has no Pods"))]));
        table.row([not_ready("the pool is exhausted")]);
        let mut out = String::new();
        table.print(&mut out, Style::default());
        assert!(out.contains("exhausted\n211 more rows, 211 with a problem"), "{out}");
    }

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
