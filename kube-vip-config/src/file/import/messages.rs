//! Collects the importer's messages by level, and merges equal ones.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::text::words::printable;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Breaking,
    Different,
    NoEffect,
}

/// Longer lists of lines or directives are cut.
const MAX_ITEMS: usize = 24;

#[derive(Default)]
pub(super) struct Messages {
    /// The line numbers that each message is about, by its level, file name and text.
    line_numbers: BTreeMap<(Level, String, String), Vec<usize>>,
}

/// A message with the lines that it is about. The order of the fields is the order for sorting.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Message<'a> {
    /// Empty if no single line causes the message.
    file: &'a str,
    line_numbers: &'a [usize],
    text: &'a str,
}

impl Message<'_> {
    /// The text, after the file and lines that it is about.
    fn with_location(&self) -> String {
        let Self { file, line_numbers, text } = *self;
        if file.is_empty() {
            return text.to_owned();
        }

        match line_numbers {
            [line] => format!("{file}, line {line}: {text}"),
            _ => format!("{file}, lines {}: {text}", list(line_numbers)),
        }
    }
}

impl Messages {
    pub(super) fn add(&mut self, level: Level, file: &str, line: usize, text: String) {
        self.line_numbers.entry((level, file.to_owned(), text)).or_default().push(line);
    }

    /// A difference that no single line causes.
    pub(super) fn report_difference(&mut self, text: impl Into<String>) {
        self.add(Level::Different, "", 0, text.into());
    }

    /// The messages of one severity, sorted by file and line.
    fn at_level(&self, level: Level) -> Vec<Message<'_>> {
        let mut messages = Vec::new();
        for ((message_level, file, text), line_numbers) in &self.line_numbers {
            if *message_level == level {
                messages.push(Message { file, line_numbers, text });
            }
        }
        messages.sort_unstable();
        messages
    }

    /// Formats the messages of one severity for the user, each after the file and lines that it is about.
    pub(super) fn formatted(&self, level: Level) -> Vec<String> {
        let messages = self.at_level(level);
        messages.iter().map(|message| printable(&message.with_location()).into_owned()).collect()
    }

    /// Lists the keywords of the directives that were left out without any effect, or returns `None` if there are none.
    pub(super) fn summary(&self) -> Option<String> {
        // At this level, a message's text is only the directive's keyword.
        let keywords: Vec<_> =
            self.at_level(Level::NoEffect).into_iter().map(|message| message.text).collect();
        (!keywords.is_empty()).then(|| printable(&list(&keywords)).into_owned())
    }

    /// The text that ends the generated file: a comment for each difference in behaviour, and the breaking problems
    /// under the key `undecided`, which makes the file invalid until the user deals with them.
    pub(super) fn appendix(&self) -> String {
        let mut text = String::new();
        for line in self.formatted(Level::Different) {
            let _ = writeln!(
                text,
                "# Behaves differently: {}",
                line.replace(|c: char| !c.is_ascii(), "?")
            );
        }

        let breaking = self.formatted(Level::Breaking);
        if !breaking.is_empty() {
            text += "# These would break the service. kube-vip refuses this file until they are deleted.\nundecided:\n";
        }
        for line in breaking {
            let _ = writeln!(text, "- {}", serde_json::json!(line));
        }
        text
    }
}

fn list(items: &[impl ToString]) -> String {
    crate::text::words::abridge(items, MAX_ITEMS)
}
