//! Typed getters for YAML maps. They record errors and continue, so that all are reported at once.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::config::{Problem, rules};
use crate::text::yaml::{Entry, Node, Value};
use crate::text::{nearest, quote, shorten, words};

/// Collects errors and notices during parsing.
#[derive(Default)]
pub(super) struct Diagnostics {
    problems: RefCell<Vec<Problem>>,
    notices: RefCell<Vec<String>>,
}

impl Diagnostics {
    /// Records an error in the value at the key path `path`. A `line` of 0 means that it has no line.
    pub(super) fn problem(&self, line: u64, path: &str, message: impl Into<String>) {
        let line = (line > 0).then_some(line);
        let problem =
            Problem { origin: None, line, path: path.to_owned(), message: message.into() };
        self.problems.borrow_mut().push(problem);
    }

    pub(super) fn notice(&self, path: &str, message: &str) {
        self.notices.borrow_mut().push(format!("{path}: {message}"));
    }

    pub(super) fn into_parts(self) -> (Vec<Problem>, Vec<String>) {
        (self.problems.into_inner(), self.notices.into_inner())
    }
}

/// A value with its line and key path, for error messages.
#[derive(Clone, Debug)]
pub(super) struct Located<T> {
    pub(super) value: T,
    pub(super) line: u64,
    pub(super) path: String,
}

/// A YAML map and its location in the file.
pub(super) struct Section<'a> {
    entries: &'a [Entry],
    pub(super) line: u64,
    pub(super) path: String,
    pub(super) diagnostics: &'a Diagnostics,
    /// Keys already suggested for a typo, which are not also reported as missing.
    suggested_keys: Vec<String>,
}

impl<'a> Section<'a> {
    /// Wraps the YAML map `node`, which is at the key path `path`, and reports its keys that are duplicates or not in
    /// `known`. Returns `None` after reporting that the node is not a map.
    pub(super) fn new(
        node: &'a Node,
        path: String,
        known: &[&str],
        diagnostics: &'a Diagnostics,
    ) -> Option<Self> {
        let Value::Map(entries) = &node.value else {
            let found = describe(&node.value);
            let example = known.first().copied().unwrap_or("key");
            let message = format!("{found} is invalid: expected a map, e.g. `{example}: …`");
            diagnostics.problem(node.line, &path, message);
            return None;
        };

        let mut section =
            Self { entries, line: node.line, path, diagnostics, suggested_keys: Vec::new() };
        for (index, entry) in entries.iter().enumerate() {
            // Keys are case-insensitive, as in Go kube-vip, which writes them capitalised.
            if let Some(first) = entries[..index].iter().find(|first| first.is(&entry.key)) {
                section.report_duplicate(entry, first);
            }
            if !known.iter().any(|known| entry.is(known)) {
                section.report_unknown(entry, known);
            }
        }
        Some(section)
    }

    fn report_duplicate(&self, entry: &Entry, first: &Entry) {
        let message = format!(
            "duplicate key, first set on line {} as {}; remove one of them",
            first.line,
            quote(&first.key)
        );
        self.diagnostics.problem(entry.line, &self.path_of(&entry.key), message);
    }

    /// Reports an unknown key, and suggests a similar known key. The suggested key is remembered, so that it is not
    /// also reported as missing.
    fn report_unknown(&mut self, entry: &Entry, known: &[&str]) {
        let remedy = match nearest(&entry.key, known) {
            Some(near) => {
                self.suggested_keys.push(near.to_owned());
                format!("did you mean {near:?}?")
            }
            None => "see docs/hosts.md for the valid keys".to_owned(),
        };

        let key = shorten(&entry.key);
        let message = format!("unknown key {}; {remedy}", quote(&entry.key));
        self.diagnostics.problem(entry.line, &self.path_of(&key), message);
    }

    /// The map under `key`, whose valid keys are `known`.
    pub(super) fn child(&self, key: &str, known: &[&str]) -> Option<Self> {
        Self::new(self.get(key)?, self.path_of(key), known, self.diagnostics)
    }

    /// The full path of `key`, for messages.
    pub(super) fn path_of(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// The value of `key`; `None` if absent or null.
    pub(super) fn get(&self, key: &str) -> Option<&'a Node> {
        let entry = self.entries.iter().find(|entry| entry.is(key))?;
        Some(&entry.value).filter(|node| !matches!(node.value, Value::Null))
    }

    /// Whether `key` is absent, null or empty.
    pub(super) fn is_blank(&self, key: &str) -> bool {
        self.get(key).is_none_or(|node| match &node.value {
            Value::Text(text) => text.trim().is_empty(),
            Value::List(list) => list.is_empty(),
            _ => false,
        })
    }

    /// Reads a required string; `missing` is the remedy to report if it is absent.
    pub(super) fn required_text(&self, key: &str, missing: &str) -> Option<Located<String>> {
        if self.is_blank(key) {
            self.report_missing(key, &format!("missing; {missing}"));
            return None;
        }
        self.text(key)
    }

    /// The line of `key`, or of the section if the key is absent.
    pub(super) fn line_of(&self, key: &str) -> u64 {
        self.entries.iter().find(|entry| entry.is(key)).map_or(self.line, |entry| entry.line)
    }

    pub(super) fn problem(&self, key: &str, message: impl Into<String>) {
        self.diagnostics.problem(self.line_of(key), &self.path_of(key), message);
    }

    /// Reports a missing key, unless a misspelling of it was already reported.
    pub(super) fn report_missing(&self, key: &str, message: &str) {
        if !self.suggested_keys.iter().any(|meant| meant == key) {
            // The top-level map has no line number.
            let line = if self.path.is_empty() { 0 } else { self.line_of(key) };
            self.diagnostics.problem(line, &self.path_of(key), message);
        }
    }

    /// Reports that a key's value is not what is `wanted`. Always returns `None`, for the caller to return in turn.
    fn report_invalid<T>(&self, key: &str, node: &Node, wanted: &str) -> Option<T> {
        let found = describe(&node.value);
        self.diagnostics.problem(
            node.line,
            &self.path_of(key),
            format!("{found} is invalid: expected {wanted}"),
        );
        None
    }

    /// Reads a boolean, which may also be a word such as `yes` or `no`. Reports any other value.
    pub(super) fn boolean(&self, key: &str) -> Option<bool> {
        let node = self.get(key)?;
        match &node.value {
            Value::Bool(value) => Some(*value),
            Value::Text(text) if words::yes_or_no(text).is_some() => words::yes_or_no(text),
            _ => self.report_invalid(key, node, "true or false"),
        }
    }

    /// Reads a string or integer as trimmed text with its position. Returns `None` if it is absent or empty, and after
    /// reporting a value of another type.
    pub(super) fn text(&self, key: &str) -> Option<Located<String>> {
        let node = self.get(key)?;
        let value = match &node.value {
            Value::Text(text) => text.trim().to_owned(),
            Value::Int(number) => number.to_string(),
            Value::Bool(_) | Value::Float(_) => {
                return self.report_invalid(key, node, "a string; put it in quotes");
            }
            _ => return self.report_invalid(key, node, "a string"),
        };

        if value.is_empty() {
            return None;
        }
        Some(Located { value, line: node.line, path: self.path_of(key) })
    }

    /// Whether the value of `key` is `word`, ignoring case.
    pub(super) fn has_value(&self, key: &str, word: &str) -> bool {
        let Some(Node { value: Value::Text(text), .. }) = self.get(key) else { return false };
        text.trim().eq_ignore_ascii_case(word)
    }

    /// Splits the string under `key` at the first `separator`, and trims both parts.
    pub(super) fn split_value(&self, key: &str, separator: char) -> Option<(&'a str, &'a str)> {
        let Value::Text(text) = &self.get(key)?.value else { return None };
        let (before, after) = text.split_once(separator)?;
        Some((before.trim(), after.trim()))
    }

    /// Reads a key whose value must be one of the words in `choices`, and returns the value paired with that word. Any
    /// other word is reported, with the list of valid ones.
    pub(super) fn choice<T: Copy>(&self, key: &str, choices: &[(&str, T)]) -> Option<T> {
        // Stop here if the value is blank, which is no error, or is not a string, which `text` reports.
        self.text(key)?;
        for (word, value) in choices {
            if self.has_value(key, word) {
                return Some(*value);
            }
        }

        let words = Vec::from_iter(choices.iter().map(|(word, _)| *word));
        let (last_word, other_words) = words.split_last()?;
        let expected = format!("{} or {last_word}", other_words.join(", "));
        self.report_invalid(key, self.get(key)?, &expected)
    }

    /// Reads a string or a list of strings verbatim, without trimming them or splitting them at commas. Integers become
    /// text, empty strings are dropped, and values of other types are reported.
    pub(super) fn strings(&self, key: &str) -> Vec<String> {
        let nodes = match self.get(key) {
            Some(Node { value: Value::List(list), .. }) => &list[..],
            Some(node) => std::slice::from_ref(node),
            None => &[],
        };

        nodes
            .iter()
            .filter_map(|node| match &node.value {
                Value::Text(text) => Some(text.clone()),
                Value::Int(number) => Some(number.to_string()),
                _ => self.report_invalid(key, node, "a string; put it in quotes"),
            })
            .filter(|text| !text.is_empty())
            .collect()
    }

    /// Reads a list of up to `max` maps, each of which may have the `known` keys. Reports a longer list, and entries
    /// that are not maps.
    pub(super) fn sections(&self, key: &str, known: &[&str], max: usize) -> Vec<Self> {
        let nodes = self.list(key);
        if nodes.len() > max {
            self.problem(key, format!("has more than {max} entries"));
            return Vec::new();
        }

        nodes
            .into_iter()
            .filter_map(|(node, path)| Self::new(node, path, known, self.diagnostics))
            .collect()
    }

    /// Reads a name, truncating it and replacing its control characters. Adds a notice if that changes it.
    pub(super) fn printable_name(&self, key: &str) -> Option<String> {
        /// The name length limit of Kubernetes.
        const MAX_LEN: usize = 253;

        let text = self.text(key)?;
        let truncated: String = text.value.chars().take(MAX_LEN).collect();
        let name = words::printable(&truncated).into_owned();
        if name != text.value {
            self.diagnostics
                .notice(&text.path, &format!("too long or not printable; using {}", quote(&name)));
        }
        Some(name)
    }

    /// Reads an integer within inclusive bounds.
    pub(super) fn number(&self, key: &str, min: u32, max: u32) -> Option<u32> {
        let node = self.get(key)?;
        let number = match &node.value {
            Value::Int(number) => u32::try_from(*number).ok(),
            Value::Float(number) => as_integer(*number),
            Value::Text(text) => text.trim().parse().ok(),
            _ => None,
        };

        match number {
            Some(number) if (min..=max).contains(&number) => Some(number),
            _ => self.report_invalid(key, node, &format!("an integer from {min} to {max}")),
        }
    }

    /// Reads a duration such as `3s` or `500ms`, within bounds.
    pub(super) fn duration(&self, key: &str, bounds: RangeInclusive<Duration>) -> Option<Duration> {
        let text = self.text(key)?;
        let found = parse_duration(&text.value).filter(|duration| bounds.contains(duration));
        if found.is_none() {
            self.problem(key, rules::invalid_duration(&text.value, &bounds));
        }
        found
    }

    /// Reads a port from 1 to 65535, written as a number or a string. Reports any other value.
    pub(super) fn port(&self, key: &str) -> Option<u16> {
        let node = self.get(key)?;
        let number = match &node.value {
            Value::Int(number) => u16::try_from(*number).ok(),
            Value::Float(number) => {
                as_integer(*number).and_then(|number| u16::try_from(number).ok())
            }
            Value::Text(text) => text.trim().parse().ok(),
            _ => None,
        };

        match number {
            Some(number) if number > 0 => Some(number),
            _ => self.report_invalid(key, node, "a port from 1 to 65535"),
        }
    }

    /// Whether the value is 0, which Go kube-vip writes for "not set".
    pub(super) fn number_is_zero(&self, key: &str) -> bool {
        self.get(key).is_some_and(|node| matches!(node.value, Value::Int(0)))
    }

    /// The elements of the list under `key`, each with its key path for messages. Reports a value that is not a list.
    pub(super) fn list(&self, key: &str) -> Vec<(&'a Node, String)> {
        let Some(node) = self.get(key) else { return Vec::new() };
        let path = self.path_of(key);
        match &node.value {
            Value::List(list) => {
                list.iter().enumerate().map(|(i, node)| (node, format!("{path}[{i}]"))).collect()
            }
            _ => {
                let _: Option<()> =
                    self.report_invalid(key, node, "a list; begin each element with \"- \"");
                Vec::new()
            }
        }
    }

    pub(super) fn address(&self, key: &str) -> Option<IpAddr> {
        Some(address(&self.text(key)?, self.diagnostics)?.value)
    }

    pub(super) fn addresses(&self, key: &str) -> Vec<IpAddr> {
        self.string_list(key)
            .iter()
            .filter_map(|word| Some(address(word, self.diagnostics)?.value))
            .collect()
    }

    /// Reads a list of addresses that selects some of `vips`, and returns the selected ones in the order of `vips`.
    /// Reports the lowest address that is not among them. Returns `None` if the key is blank.
    pub(super) fn selected_vips(&self, key: &str, vips: &[IpAddr]) -> Option<Vec<IpAddr>> {
        if self.is_blank(key) {
            return None;
        }

        let mut unmatched = BTreeSet::from_iter(self.addresses(key));
        let mut selected = Vec::new();
        for vip in vips {
            let is_listed = unmatched.remove(vip);
            if is_listed {
                selected.push(*vip);
            }
        }

        if let Some(address) = unmatched.first() {
            let message = format!("{address} is not one of the configured VIPs; add it to `vip`");
            self.problem(key, message);
        }
        Some(selected)
    }

    /// Reads a string or a list of strings, and splits each at its commas. Reports list elements that are not strings.
    pub(super) fn string_list(&self, key: &str) -> Vec<Located<String>> {
        let Some(node) = self.get(key) else { return Vec::new() };
        if !matches!(node.value, Value::List(_)) {
            return self.text(key).map(|text| split_at_commas(&text)).unwrap_or_default();
        }

        let mut words = Vec::new();
        for (node, path) in self.list(key) {
            match &node.value {
                Value::Text(text) => {
                    let element = Located { value: text.clone(), line: node.line, path };
                    words.extend(split_at_commas(&element));
                }
                other => {
                    let message = format!(
                        "{} is invalid: expected a string; put it in quotes",
                        describe(other)
                    );
                    self.diagnostics.problem(node.line, &path, message);
                }
            }
        }
        words
    }
}

/// Parses a duration such as `1m30s` or `500ms`, without fractions.
fn parse_duration(text: &str) -> Option<Duration> {
    if text.is_empty() {
        return None;
    }

    let mut rest = text;
    let mut total = Duration::ZERO;
    while !rest.is_empty() {
        let number_end = rest.find(|c: char| !c.is_ascii_digit())?;
        let number: u32 = rest[..number_end].parse().ok()?;
        rest = &rest[number_end..];

        let unit_end = rest.find(|c: char| c.is_ascii_digit()).unwrap_or(rest.len());
        let unit_millis = match &rest[..unit_end] {
            "ms" => 1,
            "s" => 1_000,
            "m" => 60_000,
            "h" => 3_600_000,
            _ => return None,
        };

        total = total.checked_add(Duration::from_millis(u64::from(number) * unit_millis))?;
        rest = &rest[unit_end..];
    }
    Some(total)
}

/// Splits a comma-separated value into trimmed, non-empty items, which keep its position for error messages.
fn split_at_commas(text: &Located<String>) -> Vec<Located<String>> {
    let words = text.value.split(',').map(str::trim).filter(|word| !word.is_empty());
    words
        .map(|word| Located { value: word.to_owned(), line: text.line, path: text.path.clone() })
        .collect()
}

/// Parses a unicast IP address, and records an error if it is invalid.
pub(super) fn address(
    text: &Located<String>,
    diagnostics: &Diagnostics,
) -> Option<Located<IpAddr>> {
    let Ok(address) = text.value.parse::<IpAddr>() else {
        diagnostics.problem(text.line, &text.path, invalid_address(&text.value));
        return None;
    };
    if let Some(message) = rules::unicast(address, &text.value) {
        diagnostics.problem(text.line, &text.path, message);
        return None;
    }
    Some(Located { value: address, line: text.line, path: text.path.clone() })
}

/// The error message for text that is not an IP address. If it only has an extra `/prefix` or `%zone`, the message
/// suggests the bare address.
fn invalid_address(text: &str) -> String {
    let shown = quote(text);
    let bare = text.split(['/', '%']).next().unwrap_or_default();
    if bare != text && bare.parse::<IpAddr>().is_ok() {
        format!("{shown} cannot have this prefix length or zone; use {bare}")
    } else {
        format!("{shown} is invalid: expected an IP address, e.g. 192.168.0.10 or fd00::10")
    }
}

/// Accepts `80.0` as 80, since some generators emit only floats.
fn as_integer(number: f64) -> Option<u32> {
    let is_whole = number.fract() == 0.0 && (0.0..=f64::from(u32::MAX)).contains(&number);
    is_whole.then_some(number as u32)
}

/// Formats a value for an error message.
pub(super) fn describe(value: &Value) -> String {
    match value {
        Value::Null => "null".into(),
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Float(value) => value.to_string(),
        Value::Text(text) => quote(text),
        Value::List(_) => "a list".into(),
        Value::Map(_) => "a map".into(),
    }
}
