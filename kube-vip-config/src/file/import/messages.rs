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
    /// The lines of each level, file and text.
    lines: BTreeMap<(Level, String, String), Vec<usize>>,
}

impl Messages {
    pub(super) fn add(&mut self, level: Level, (file, line): (&str, usize), text: String) {
        self.lines.entry((level, file.to_owned(), text)).or_default().push(line);
    }

    /// A difference that no single line causes.
    pub(super) fn report_difference(&mut self, text: impl Into<String>) {
        self.add(Level::Different, ("", 0), text.into());
    }

    /// The file name, line numbers and text of each message of one severity, sorted by file and line.
    fn at_level(&self, level: Level) -> Vec<(&String, &Vec<usize>, &String)> {
        let mut all: Vec<_> = self
            .lines
            .iter()
            .filter(|((own_level, ..), _)| *own_level == level)
            .map(|((_, file, text), lines)| (file, lines, text))
            .collect();
        all.sort_unstable();
        all
    }

    /// Formats the messages of one severity for the user, each after the file and lines that it is about.
    pub(super) fn lines(&self, level: Level) -> Vec<String> {
        let texts = self.at_level(level).into_iter().map(|(file, lines, text)| match lines[..] {
            _ if file.is_empty() => text.clone(),
            [line] => format!("{file}, line {line}: {text}"),
            _ => format!("{file}, lines {}: {text}", list(lines)),
        });
        texts.map(|text| printable(&text).into_owned()).collect()
    }

    /// Lists the keywords of the directives that were left out without any effect, or returns `None` if there are none.
    pub(super) fn summary(&self) -> Option<String> {
        let keywords: Vec<_> =
            self.at_level(Level::NoEffect).into_iter().map(|(_, _, keyword)| keyword).collect();
        (!keywords.is_empty()).then(|| printable(&list(&keywords)).into_owned())
    }

    /// The text that ends the generated file: a comment for each difference in behaviour, and the breaking problems
    /// under the key `undecided`, which makes the file invalid until the user deals with them.
    pub(super) fn appendix(&self) -> String {
        let mut text = String::new();
        for line in self.lines(Level::Different) {
            let _ = writeln!(
                text,
                "# Behaves differently: {}",
                line.replace(|c: char| !c.is_ascii(), "?")
            );
        }

        let breaking = self.lines(Level::Breaking);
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
