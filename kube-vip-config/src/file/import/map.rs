//! Builds the YAML maps of the generated file.

use std::time::Duration;

use super::statement::Statement;
use crate::text::yaml::{Entry, Node, Value};

/// A YAML map.
#[derive(Clone, Default)]
pub(super) struct Map {
    /// The id of the statement that the map comes from.
    line: u64,
    entries: Vec<Entry>,
}

impl Map {
    /// Starts an empty map, whose errors are reported at `statement`.
    pub(super) fn for_statement(statement: &Statement) -> Self {
        Self { line: statement.id, entries: Vec::new() }
    }

    /// Creates the map of a health check, in which only `type` is set so far.
    pub(super) fn health_check(statement: &Statement, kind: &str) -> Self {
        Self::for_statement(statement).text("type", Some(kind))
    }

    /// Appends the entry `key: value`, unless the value is `None`.
    pub(super) fn with(mut self, key: &str, value: Option<Value>) -> Self {
        if let Some(value) = value {
            let line = self.line;
            self.entries.push(Entry { key: key.to_owned(), line, value: Node { line, value } });
        }
        self
    }

    pub(super) fn text<T: ToString>(self, key: &str, value: Option<T>) -> Self {
        self.with(key, value.map(|value| Value::Text(value.to_string())))
    }

    pub(super) fn number<T: Into<i128>>(self, key: &str, value: Option<T>) -> Self {
        self.with(key, value.map(|value| Value::Int(value.into())))
    }

    pub(super) fn boolean(self, key: &str, value: Option<bool>) -> Self {
        self.with(key, value.map(Value::Bool))
    }

    /// Appends a duration in whole seconds, or else in milliseconds, unless it is `None`.
    pub(super) fn duration(self, key: &str, value: Option<Duration>) -> Self {
        let Some(duration) = value else { return self };
        let text = if duration.subsec_millis() == 0 {
            format!("{}s", duration.as_secs())
        } else {
            format!("{}ms", duration.as_millis())
        };
        self.text(key, Some(text))
    }

    pub(super) fn list(self, key: &str, items: impl IntoIterator<Item = Node>) -> Self {
        let items = Vec::from_iter(items);
        self.with(key, (!items.is_empty()).then_some(Value::List(items)))
    }

    /// Appends a list of strings under `key`. A single item is written as a plain value instead of a list.
    pub(super) fn texts<T: ToString>(self, key: &str, items: impl IntoIterator<Item = T>) -> Self {
        let mut items = Vec::from_iter(items);
        if items.len() == 1 {
            return self.text(key, items.pop());
        }

        let line = self.line;
        self.list(key, items.iter().map(|item| Node { line, value: Value::Text(item.to_string()) }))
    }

    /// Appends `key: true` if `is_on`, and otherwise nothing.
    pub(super) fn true_if(self, key: &str, is_on: bool) -> Self {
        self.boolean(key, is_on.then_some(true))
    }

    /// Appends `key: false` if `is_off`, and otherwise nothing. This is for a setting that is on by default.
    pub(super) fn false_if(self, key: &str, is_off: bool) -> Self {
        self.boolean(key, is_off.then_some(false))
    }

    pub(super) fn nested(self, key: &str, map: Option<Self>) -> Self {
        self.with(key, map.map(|map| Value::Map(map.entries)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The content, for comparing maps from different statements.
    pub(super) fn rendered(&self) -> String {
        crate::manifest::to_yaml(&[Value::Map(self.entries.clone())])
    }

    pub(super) fn into_node(self) -> Node {
        Node { line: self.line, value: Value::Map(self.entries) }
    }
}
