//! The interactive screen of `kube-vip top`.

use std::io;
use std::ops::ControlFlow;
use std::sync::mpsc::Receiver;
use std::time::Duration;

use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Style, Stylize as _};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Row, Table, Wrap};
use ratatui::{DefaultTerminal, Frame};

use super::{COLUMNS, Rate};

const INPUT_TIMEOUT: Duration = Duration::from_millis(200);
const PAGE_ROWS: usize = 10;
const MAX_PROBLEM_LINES: usize = 5;

/// A table's borders and header.
const FRAME_LINES: u16 = 3;

/// New content for the screen.
pub(crate) struct Update {
    /// The rates of the VIPs, Services and backends; empty if the agent did not answer.
    pub(crate) tables: [Vec<Rate>; 3],
    /// The most severe problem.
    pub(crate) problem: Option<String>,
}

#[derive(Default)]
struct Screen {
    tables: [Vec<Rate>; 3],
    problem: Option<String>,
    /// The table that scrolls.
    focused_table: usize,
    scroll_offset: usize,
    filter: String,
    is_editing_filter: bool,
}

/// Shows updates until the user quits.
pub(crate) fn run(title: &str, updates: &Receiver<Update>) -> io::Result<()> {
    let mut terminal = ratatui::try_init()?;
    let result = event_loop(&mut terminal, title, updates);
    let restored = ratatui::try_restore();
    result.and(restored)
}

/// Draws the latest update and handles key presses, until the user quits.
fn event_loop(
    terminal: &mut DefaultTerminal,
    title: &str,
    updates: &Receiver<Update>,
) -> io::Result<()> {
    let mut screen = Screen::default();
    loop {
        if let Some(Update { tables, problem }) = updates.try_iter().last() {
            screen.tables = tables;
            screen.problem = problem;
        }
        terminal.draw(|frame| screen.draw(frame, title))?;

        if event::poll(INPUT_TIMEOUT)?
            && let Event::Key(key) = event::read()?
            && screen.handle_key(key).is_break()
        {
            return Ok(());
        }
    }
}

impl Screen {
    fn rows(&self, table: usize) -> impl Iterator<Item = &Rate> {
        self.tables[table]
            .iter()
            .filter(|rate| rate.name.contains(&self.filter) || rate.detail.contains(&self.filter))
    }

    /// Applies a key press: edits the filter, moves the focus to the next table, or scrolls. Returns `Break` to quit.
    fn handle_key(&mut self, key: KeyEvent) -> ControlFlow<()> {
        match key.code {
            KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                return ControlFlow::Break(());
            }
            KeyCode::Char(letter) if self.is_editing_filter => self.filter.push(letter),
            KeyCode::Backspace => {
                self.filter.pop();
            }
            KeyCode::Char('q') => return ControlFlow::Break(()),
            KeyCode::Char('/') => self.is_editing_filter = true,
            KeyCode::Enter => self.is_editing_filter = false,
            KeyCode::Esc => {
                self.filter.clear();
                self.is_editing_filter = false;
            }
            KeyCode::Tab => {
                self.focused_table = (self.focused_table + 1) % self.tables.len();
                self.scroll_offset = 0;
            }
            KeyCode::Down => self.scroll_offset += 1,
            KeyCode::PageDown => self.scroll_offset += PAGE_ROWS,
            KeyCode::Up => self.scroll_offset = self.scroll_offset.saturating_sub(1),
            KeyCode::PageUp => self.scroll_offset = self.scroll_offset.saturating_sub(PAGE_ROWS),
            _ => {}
        }

        let last_row = self.rows(self.focused_table).count().saturating_sub(1);
        self.scroll_offset = self.scroll_offset.min(last_row);
        ControlFlow::Continue(())
    }

    /// Draws the whole screen: the title, the current problem, the three tables and a line of key hints.
    fn draw(&self, frame: &mut Frame<'_>, title: &str) {
        let problem = self.problem.as_deref().unwrap_or_default();
        let problem_lines = wrapped_height(problem, frame.area().width);
        let heights = [Length(1), Length(problem_lines), Fill(1), Fill(1), Fill(1), Length(1)];
        let [title_area, problem_area, table_areas @ .., help_area] =
            Layout::vertical(heights).areas::<6>(frame.area());

        frame.render_widget(title.bold(), title_area);
        frame.render_widget(Paragraph::new(problem).red().wrap(Wrap { trim: true }), problem_area);
        for (index, area) in table_areas.into_iter().enumerate() {
            self.draw_table(frame, index, area);
        }

        let cursor = if self.is_editing_filter { "_" } else { "" };
        frame.render_widget(
            format!("q quit   Tab next table   ↑↓ scroll   / filter {}{cursor}", self.filter),
            help_area,
        );
    }

    /// Draws the table at `index` into `area`. Only the focused table is scrolled, and the footer counts the rows that
    /// do not fit.
    fn draw_table(&self, frame: &mut Frame<'_>, index: usize, area: Rect) {
        let has_focus = index == self.focused_table;
        let first_row = if has_focus { self.scroll_offset } else { 0 };
        let visible_rows = usize::from(area.height.saturating_sub(FRAME_LINES));
        let rows =
            self.rows(index).skip(first_row).take(visible_rows).map(|rate| row(rate.cells()));

        let rows_below = self.rows(index).count().saturating_sub(first_row + visible_rows);
        let footer = if rows_below == 0 { String::new() } else { format!(" {rows_below} more ") };
        let border = if has_focus { Style::new().cyan() } else { Style::new().dim() };

        // The last column shows the outcomes of handshakes or requests, and is hidden in a table that has none.
        let [.., outcomes_heading] = COLUMNS[index];
        let outcomes_width = if outcomes_heading.is_empty() { Length(0) } else { Fill(4) };
        let table = Table::new(rows, [Fill(5), Fill(3), Length(10), Length(8), outcomes_width])
            .header(row(COLUMNS[index].map(str::to_owned)).bold())
            .block(Block::bordered().border_style(border).title_bottom(footer));
        frame.render_widget(table, area);
    }
}

/// Estimates the lines that `text` needs when it is wrapped at `width`, within 1 and [`MAX_PROBLEM_LINES`].
fn wrapped_height(text: &str, width: u16) -> u16 {
    // Wrapping at words leaves part of each line empty.
    let padded_length = text.len() * 5 / 4;
    let lines = padded_length.div_ceil(usize::from(width.max(1)));
    lines.clamp(1, MAX_PROBLEM_LINES) as u16
}

fn row(cells: [String; 5]) -> Row<'static> {
    let [name, detail, packets, bits, handshakes] = cells.map(Line::from);
    Row::new([name, detail, packets.right_aligned(), bits.right_aligned(), handshakes])
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    #[test]
    fn a_small_terminal_counts_the_rows_that_it_hides() {
        let rate = |number| Rate { name: format!("vip{number}"), ..Rate::default() };
        let tables = [(1..=6).map(rate).collect(), Vec::new(), Vec::new()];
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        terminal.draw(|frame| Screen { tables, ..Screen::default() }.draw(frame, "")).unwrap();
        let text = terminal.backend().to_string();
        assert!(text.contains("vip4") && text.contains(" 2 more "), "{text}");
    }

    #[test]
    fn a_long_problem_is_wrapped() {
        let problem = Some(format!("{}port 8080", "dropped ".repeat(20)));
        let mut terminal = Terminal::new(TestBackend::new(80, 24)).unwrap();
        terminal.draw(|frame| Screen { problem, ..Screen::default() }.draw(frame, "")).unwrap();
        assert!(terminal.backend().to_string().contains("8080"));
    }
}
