//! A directive of a foreign configuration, which records how much of it was imported.
//!
//! The `take_*` methods mark the words that they read as imported. The user is told about all words that stay unmarked.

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

/// The index of a statement's first word.
const KEYWORD_INDEX: usize = 0;

#[derive(Debug, Default)]
pub(super) struct Statement {
    /// Unique across files. It is the line number of the generated YAML nodes, so that errors lead back here.
    pub(super) id: u64,
    pub(super) file: Rc<str>,
    pub(super) line: usize,
    pub(super) words: Vec<String>,
    pub(super) children: Vec<Statement>,
    /// The indices of the imported words.
    pub(super) imported_words: RefCell<BTreeSet<usize>>,
    pub(super) notes: RefCell<BTreeSet<(Level, String)>>,
    /// Why `words` differ from what keepalived or HAProxy would read, if they do.
    pub(super) caveat: Option<&'static str>,
    /// The statement is left out with its whole block, so its words and children are not reported one by one.
    pub(super) is_omitted: Cell<bool>,
}

impl Statement {
    /// A word, without marking it as imported; empty if there is none.
    pub(super) fn peek(&self, index: usize) -> &str {
        self.words.get(index).map_or("", String::as_str)
    }

    /// The first word, without marking it as imported.
    pub(super) fn keyword(&self) -> &str {
        self.peek(KEYWORD_INDEX)
    }

    /// The name in a header `KEYWORD NAME` of a section or block, without marking it as imported.
    pub(super) fn name(&self) -> &str {
        self.peek(KEYWORD_INDEX + 1)
    }

    /// Returns the word at `index`, or an error if there is none. Marks it and the statement's keyword as imported, so
    /// that they are not reported as unknown.
    pub(super) fn take_word(&self, index: usize) -> Result<&str> {
        self.imported_words.borrow_mut().extend([KEYWORD_INDEX, index]);
        self.words.get(index).map(String::as_str).ok_or_else(|| self.error("missing value"))
    }

    /// Parses the word at `index`, and marks it as imported.
    pub(super) fn parse_word<T: FromStr>(&self, index: usize) -> Result<T> {
        let word = self.take_word(index)?;
        word.parse().map_err(|_| self.error(format!("invalid value {}", quote(word))))
    }

    /// Finds the last occurrence of the option `name`, from the word at `start_index` on, and returns the index of the
    /// word after it. Marks the option and the statement's keyword as imported, so that they are not reported as
    /// unknown.
    pub(super) fn take_option(&self, start_index: usize, name: &str) -> Option<usize> {
        let index = (start_index..self.words.len()).rfind(|index| self.peek(*index) == name)?;
        self.imported_words.borrow_mut().extend([KEYWORD_INDEX, index]);
        Some(index + 1)
    }

    /// Marks the option `name` as imported, although it has no counterpart. The search begins at the word
    /// `start_index`.
    pub(super) fn ignore_option(&self, start_index: usize, name: &str) {
        self.take_option(start_index, name);
    }

    /// Marks the option `name` and its value as imported, although they have no counterpart. The search begins at the
    /// word `start_index`.
    pub(super) fn ignore_option_with_value(&self, start_index: usize, name: &str) -> Result<()> {
        self.take_option_value::<String>(start_index, name)?;
        Ok(())
    }

    /// Whether the statement starts with one of the `|`-separated keywords. A final `*` matches the rest of a word.
    pub(super) fn is(&self, keywords: &str) -> bool {
        keywords.split('|').any(|keyword| self.starts_with(keyword))
    }

    /// Whether the statement's first words are those of `keyword`. A word that ends in `*` matches by prefix.
    fn starts_with(&self, keyword: &str) -> bool {
        keyword.split(' ').enumerate().all(|(index, word)| match word.strip_suffix('*') {
            Some(prefix) => self.peek(index).starts_with(prefix),
            None => self.peek(index) == word,
        })
    }

    /// Parses the value of the option `name`, and marks both as imported. The search begins at the word `start_index`.
    pub(super) fn take_option_value<T: FromStr>(
        &self,
        start_index: usize,
        name: &str,
    ) -> Result<Option<T>> {
        self.take_option(start_index, name).map(|index| self.parse_word(index)).transpose()
    }

    /// Marks all words as imported, so that none is reported as unknown.
    pub(super) fn mark_imported(&self) {
        self.imported_words.borrow_mut().extend(0..self.words.len());
    }

    /// Whether the statement starts with `keyword`, which may be several words. If so, marks those as imported.
    pub(super) fn take_keyword(&self, keyword: &str) -> bool {
        let matches = self.is(keyword);
        if matches {
            self.imported_words.borrow_mut().extend(0..keyword.split(' ').count());
        }
        matches
    }

    /// The children that start with `keyword`. Iterating marks that keyword as imported in each.
    pub(super) fn take_children<'a>(&'a self, keyword: &'a str) -> impl Iterator<Item = &'a Self> {
        self.children.iter().filter(move |child| child.take_keyword(keyword))
    }

    /// The statements in all child blocks with this keyword. Iterating marks the keyword of those blocks as imported.
    pub(super) fn take_entries<'a>(&'a self, keyword: &'a str) -> impl Iterator<Item = &'a Self> {
        self.take_children(keyword).flat_map(|block| &block.children)
    }

    /// Returns the last child with one of the `|`-separated keywords, and marks its keyword as imported. Earlier
    /// matches are overridden by it, and so are marked as having no effect.
    pub(super) fn take_child(&self, keywords: &str) -> Option<&Self> {
        let mut last_match: Option<&Self> = None;
        for child in &self.children {
            if child.take_any_keyword(keywords) {
                if let Some(overridden) = last_match {
                    overridden.ignore();
                }
                last_match = Some(child);
            }
        }
        last_match
    }

    /// Whether the statement starts with one of the `|`-separated keywords. Marks the first that matches as imported.
    pub(super) fn take_any_keyword(&self, keywords: &str) -> bool {
        keywords.split('|').any(|keyword| self.take_keyword(keyword))
    }

    /// Parses the value of the last child `KEYWORD VALUE` that has one of the `|`-separated keywords, and marks it as
    /// imported. Returns `None` if there is no such child.
    pub(super) fn take_value<T: FromStr>(&self, keywords: &str) -> Result<Option<T>> {
        let Some(child) = self.take_child(keywords) else { return Ok(None) };
        // keepalived ignores further words, and people put remarks there.
        child.mark_imported();
        child.parse_word(1).map(Some)
    }

    /// Records how the imported form differs.
    pub(super) fn report_difference(&self, text: impl Display) {
        self.notes.borrow_mut().insert((Level::Different, text.to_string()));
    }

    pub(super) fn report_breaking(&self, text: impl Display) {
        self.notes.borrow_mut().insert((Level::Breaking, text.to_string()));
    }

    /// Leaves out the statement with its block. `reason` replaces the statement's earlier notes for the user.
    pub(super) fn omit(&self, level: Level, reason: impl Display) {
        self.is_omitted.set(true);
        self.notes.replace([(level, reason.to_string())].into());
    }

    /// Leaves out the statement with its block, as one whose omission has no effect.
    pub(super) fn ignore(&self) {
        self.omit(Level::NoEffect, "");
    }

    pub(super) fn error(&self, text: impl Display) -> Error {
        anyhow!("{}, line {}: {}: {text}", self.file, self.line, shorten(self.keyword()))
    }

    /// Estimates the cost of converting this statement and its children, for the limit on the size of an import. The
    /// unit is one entry of the generated file. Long statements count as several, and so do regular expressions, which
    /// are slow to compile.
    pub(super) fn cost(&self) -> usize {
        const BYTES_PER_ENTRY: usize = 128;
        const ENTRIES_PER_REGEX: usize = 20;

        let bytes: usize = self.words.iter().map(String::len).sum();
        let has_regex = self
            .words
            .iter()
            .any(|word| matches!(word.trim_start_matches('!'), "rstring" | "rstatus" | "regex"));
        let base_cost = if has_regex { ENTRIES_PER_REGEX } else { 1 };
        let children_cost: usize = self.children.iter().map(Self::cost).sum();
        base_cost + bytes / BYTES_PER_ENTRY + children_cost
    }

    /// Finds the statement with this id in this one's tree.
    pub(super) fn find(&self, id: u64) -> Option<&Self> {
        if self.id == id {
            Some(self)
        } else {
            self.children.iter().find_map(|child| child.find(id))
        }
    }

    /// Adds the user's messages for this statement to `out`: the notes from its conversion, and whatever was not
    /// imported. Does the same for its children, unless the whole statement was left out.
    ///
    /// For a statement that was left out without a note, `effect_of_omitting` gives the severity and the text.
    pub(super) fn report(&self, effect_of_omitting: fn(&Self) -> Effect, out: &mut Messages) {
        let mut notes = self.notes.borrow().clone();
        let is_left_out = self.is_omitted.get() || self.imported_words.borrow().is_empty();
        if is_left_out {
            if notes.is_empty() {
                let unknown = (Level::Breaking, "unknown here, and was not imported");
                let (level, text) = effect_of_omitting(self).unwrap_or(unknown);
                notes.insert((level, text.to_owned()));
            }
            self.add_messages(notes, out);
            return;
        }

        self.add_unread_notes(&mut notes);
        self.add_messages(notes, out);
        for child in &self.children {
            child.report(effect_of_omitting, out);
        }
    }

    /// Adds breaking notes for the parts of an imported statement that were lost: a word that no converter has read,
    /// and any warning from splitting its line into words.
    fn add_unread_notes(&self, notes: &mut BTreeSet<(Level, String)>) {
        let imported_words = self.imported_words.borrow();
        // Only the first unread word is shown, since the next may be a password.
        if let Some(index) = (0..self.words.len()).find(|index| !imported_words.contains(index)) {
            let word = quote(self.peek(index));
            let text = format!("{word} is unknown here, and was not imported");
            notes.insert((Level::Breaking, text));
        }
        if let Some(caveat) = self.caveat {
            notes.insert((Level::Breaking, caveat.to_owned()));
        }
    }

    /// Adds each note to `out` as a message that starts with the statement's keyword. If leaving out the statement has
    /// no effect, the message is the keyword alone.
    fn add_messages(&self, notes: BTreeSet<(Level, String)>, out: &mut Messages) {
        // HAProxy's `option` says little without the word that follows it.
        let keyword = if self.is("option") {
            shorten(&format!("option {}", self.peek(1)))
        } else {
            shorten(self.keyword())
        };
        for (level, note) in notes {
            let text = if level == Level::NoEffect {
                keyword.clone()
            } else {
                format!("{keyword}: {note}")
            };
            out.add(level, &self.file, self.line, text);
        }
    }
}
