//! A directive of a foreign configuration, which records how much of it was imported.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;

use anyhow::{Error, Result, anyhow};

use super::messages::{Level, Messages};
use crate::text::{quote, shorten};

/// The effect of omitting a directive, and the explanation; `None` if the directive is unknown.
pub(super) type Effect = Option<(Level, &'static str)>;

#[derive(Debug, Default)]
pub(super) struct Statement {
    /// Unique across files. It is the line number of the generated YAML nodes, so that errors lead back here.
    pub(super) id: u64,
    pub(super) file: Rc<str>,
    pub(super) line: usize,
    pub(super) words: Vec<String>,
    pub(super) children: Vec<Statement>,
    /// The indices of the imported words.
    pub(super) used: RefCell<BTreeSet<usize>>,
    pub(super) notes: RefCell<BTreeSet<(Level, String)>>,
    /// Its words are not what the other program would read, for this reason.
    pub(super) caveat: Option<&'static str>,
    /// A note covers the whole block.
    pub(super) skipped: Cell<bool>,
}

impl Statement {
    /// A word, without marking it as imported; empty if there is none.
    pub(super) fn peek(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// Imports a word, and the keyword with it.
    pub(super) fn word(&self, index: usize) -> Result<&str> {
        self.used.borrow_mut().extend([0, index]);
        self.words.get(index).map(String::as_str).ok_or_else(|| self.error("missing value"))
    }

    pub(super) fn parse<T: FromStr>(&self, index: usize) -> Result<T> {
        let word = self.word(index)?;
        word.parse().map_err(|_| self.error(format!("invalid value {}", quote(word))))
    }

    /// Imports the option `name`, searching from the word `first`. Returns the index of its value.
    pub(super) fn option(&self, first: usize, name: &str) -> Option<usize> {
        let index = (first..self.words.len()).rfind(|index| self.peek(*index) == name)?;
        self.used.borrow_mut().extend([0, index]);
        Some(index + 1)
    }

    /// Marks the option `name` as imported, although it has no counterpart.
    pub(super) fn ignore_option(&self, first: usize, name: &str) {
        self.option(first, name);
    }

    /// Marks the option `name` and its value as imported, although they have no counterpart.
    pub(super) fn ignore_argument(&self, first: usize, name: &str) -> Result<()> {
        self.argument::<String>(first, name)?;
        Ok(())
    }

    /// Whether the statement starts with one of the `|`-separated keywords. A final `*` matches the rest of a word.
    pub(super) fn is(&self, keywords: &str) -> bool {
        keywords.split('|').any(|keyword| self.starts_with(keyword))
    }

    fn starts_with(&self, keyword: &str) -> bool {
        keyword.split(' ').enumerate().all(|(index, word)| match word.strip_suffix('*') {
            Some(prefix) => self.peek(index).starts_with(prefix),
            None => self.peek(index) == word,
        })
    }

    /// Imports the option `name` and its value.
    pub(super) fn argument<T: FromStr>(&self, first: usize, name: &str) -> Result<Option<T>> {
        self.option(first, name).map(|index| self.parse(index)).transpose()
    }

    /// Marks all words as imported.
    pub(super) fn take_all(&self) {
        self.used.borrow_mut().extend(0..self.words.len());
    }

    /// Imports the keyword, which may be several words, if the statement starts with it.
    pub(super) fn take(&self, keyword: &str) -> bool {
        let matches = self.is(keyword);
        if matches {
            self.used.borrow_mut().extend(0..keyword.split(' ').count());
        }
        matches
    }

    pub(super) fn all<'a>(&'a self, keyword: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.take(keyword))
    }

    /// The statements in all child blocks with this keyword.
    pub(super) fn entries<'a>(&'a self, keyword: &'a str) -> impl Iterator<Item = &'a Self> {
        self.all(keyword).flat_map(|block| &block.children)
    }

    /// Imports the last child with one of the `|`-separated keywords, and ignores the earlier ones that it overrides.
    pub(super) fn child(&self, keywords: &str) -> Option<&Self> {
        let matches = self
            .children
            .iter()
            .filter(|child| keywords.split('|').any(|keyword| child.take(keyword)));
        matches.reduce(|earlier, later| {
            earlier.ignore();
            later
        })
    }

    pub(super) fn value<T: FromStr>(&self, keywords: &str) -> Result<Option<T>> {
        let Some(child) = self.child(keywords) else { return Ok(None) };
        // keepalived ignores further words, and people put remarks there.
        child.take_all();
        child.parse(1).map(Some)
    }

    /// Records how the imported form differs.
    pub(super) fn differs(&self, text: impl Display) {
        self.notes.borrow_mut().insert((Level::Different, text.to_string()));
    }

    pub(super) fn report_breaking(&self, text: impl Display) {
        self.notes.borrow_mut().insert((Level::Breaking, text.to_string()));
    }

    /// Omits the statement with its block.
    pub(super) fn skip(&self, level: Level, reason: impl Display) {
        self.skipped.set(true);
        self.notes.replace([(level, reason.to_string())].into());
    }

    pub(super) fn ignore(&self) {
        self.skip(Level::NoEffect, "");
    }

    pub(super) fn error(&self, text: impl Display) -> Error {
        anyhow!("{}, line {}: {}: {text}", self.file, self.line, shorten(self.peek(0)))
    }

    /// How many entries of the generated file it counts as, with its block. Patterns are slow to compile.
    pub(super) fn size(&self) -> usize {
        const BYTES_PER_ENTRY: usize = 128;
        const ENTRIES_PER_PATTERN: usize = 20;

        let bytes: usize = self.words.iter().map(String::len).sum();
        let has_pattern = self
            .words
            .iter()
            .any(|word| matches!(word.trim_start_matches('!'), "rstring" | "rstatus" | "regex"));
        let base_size = if has_pattern { ENTRIES_PER_PATTERN } else { 1 };
        let children_size: usize = self.children.iter().map(Self::size).sum();
        base_size + bytes / BYTES_PER_ENTRY + children_size
    }

    pub(super) fn find(&self, id: u64) -> Option<&Self> {
        if self.id == id {
            Some(self)
        } else {
            self.children.iter().find_map(|child| child.find(id))
        }
    }

    /// Reports the notes and everything that was not imported, for the whole block. `effect` rates omitted directives.
    pub(super) fn report(&self, effect: fn(&Self) -> Effect, out: &mut Messages) {
        let mut notes = self.notes.borrow().clone();
        let is_omitted = self.skipped.get() || self.used.borrow().is_empty();
        if !is_omitted {
            self.add_unread_notes(&mut notes);
        } else if notes.is_empty() {
            let (level, text) =
                effect(self).unwrap_or((Level::Breaking, "unknown here, and was not imported"));
            notes.insert((level, text.to_owned()));
        }

        self.add_messages(notes, out);

        if !is_omitted {
            for child in &self.children {
                child.report(effect, out);
            }
        }
    }

    /// Adds notes on what an imported statement lacks: a word that was not read, and its caveat.
    fn add_unread_notes(&self, notes: &mut BTreeSet<(Level, String)>) {
        let used = self.used.borrow();
        // Only the first unread word is shown, since the next may be a password.
        if let Some(index) = (0..self.words.len()).find(|index| !used.contains(index)) {
            let word = quote(self.peek(index));
            let text = format!("{word} is unknown here, and was not imported");
            notes.insert((Level::Breaking, text));
        }
        if let Some(caveat) = self.caveat {
            notes.insert((Level::Breaking, caveat.to_owned()));
        }
    }

    /// Turns notes into messages that start with the keyword. For a note without effect, the keyword is all.
    fn add_messages(&self, notes: BTreeSet<(Level, String)>, out: &mut Messages) {
        let keyword = if self.is("option") {
            shorten(&format!("option {}", self.peek(1)))
        } else {
            shorten(self.peek(0))
        };
        for (level, note) in notes {
            let text = if level == Level::NoEffect {
                keyword.clone()
            } else {
                format!("{keyword}: {note}")
            };
            out.add(level, (&self.file, self.line), text);
        }
    }
}
