//! A directive of a foreign configuration, which records how much of it was imported.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::rc::Rc;
use std::str::FromStr;

use anyhow::{Error, Result, anyhow};

use super::reasons;
use crate::text::{quote, shorten};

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
    pub(super) notes: RefCell<Vec<String>>,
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

    /// Imports the keyword, which may be several words, if the statement starts with it.
    pub(super) fn take(&self, keyword: &str) -> bool {
        let matches = keyword.split(' ').enumerate().all(|(index, word)| self.peek(index) == word);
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

    /// The last child with one of the `|`-separated keywords.
    pub(super) fn child(&self, keywords: &str) -> Option<&Self> {
        let matches =
            self.children.iter().filter(|child| keywords.split('|').any(|it| child.take(it)));
        matches.reduce(|earlier, later| {
            earlier.skip(format!("overridden by line {}", later.line));
            later
        })
    }

    pub(super) fn value<T: FromStr>(&self, keywords: &str) -> Result<Option<T>> {
        self.child(keywords).map(|child| child.parse(1)).transpose()
    }

    /// Records how the imported form differs.
    pub(super) fn note(&self, text: impl Display) {
        let (mut notes, text) = (self.notes.borrow_mut(), text.to_string());
        if !notes.contains(&text) {
            notes.push(text);
        }
    }

    pub(super) fn skip(&self, reason: impl Display) {
        self.skipped.set(true);
        self.notes.replace(vec![format!("not imported: {reason}")]);
    }

    pub(super) fn error(&self, text: impl Display) -> Error {
        anyhow!("{}, line {}: {}: {text}", self.file, self.line, shorten(self.peek(0)))
    }

    pub(super) fn find(&self, id: u64) -> Option<&Self> {
        if self.id == id {
            Some(self)
        } else {
            self.children.iter().find_map(|child| child.find(id))
        }
    }

    pub(super) fn first_note(&self) -> Option<String> {
        self.notes.borrow().first().map(|note| self.error(note).to_string())
    }

    fn last_line(&self) -> usize {
        self.children
            .iter()
            .rfind(|child| child.file == self.file)
            .map_or(self.line, Self::last_line)
    }

    /// Lists the notes and everything that was not imported. Values are omitted where they may be passwords.
    pub(super) fn report(&self, out: &mut Vec<String>) {
        let (used, mut notes) = (self.used.borrow(), self.notes.borrow().clone());
        let is_omitted = self.skipped.get() || used.is_empty();
        let unused: Vec<&str> =
            (0..self.words.len()).filter(|it| !used.contains(it)).map(|it| self.peek(it)).collect();
        if is_omitted && notes.is_empty() {
            notes.push(format!("not imported: {}", reasons::of(self.peek(0))));
        } else if !is_omitted && !unused.is_empty() {
            let is_secret = matches!(self.peek(0), "auth_pass" | "http-check" | "option");
            notes.push(format!(
                "not imported: {}",
                if is_secret { "further words".to_owned() } else { quote(&unused.join(" ")) }
            ));
        }
        let lines = match self.last_line() {
            last if is_omitted && last > self.line => format!("lines {}-{last}", self.line),
            _ => format!("line {}", self.line),
        };
        let keyword = match self.peek(0) {
            first @ ("option" | "timeout") => format!("{first} {}", self.peek(1)),
            first => first.to_owned(),
        };
        out.extend(
            notes
                .iter()
                .map(|note| format!("{}, {lines}: {}: {note}", self.file, shorten(&keyword))),
        );
        self.children.iter().filter(|_| !is_omitted).for_each(|child| child.report(out));
    }
}
