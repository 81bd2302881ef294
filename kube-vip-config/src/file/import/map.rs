//! Builds the YAML maps of the generated file.

use std::time::Duration;

use super::statement::Statement;
use crate::file::render;
use crate::text::yaml::{Entry, Node, Value};

/// A YAML map, and the id of the statement that it comes from.
#[derive(Clone, Default)]
pub(super) struct Map(u64, Vec<Entry>);

impl Map {
    pub(super) fn of(statement: &Statement) -> Self {
        Self(statement.id, Vec::new())
    }

    pub(super) fn with(mut self, key: &str, value: Option<Value>) -> Self {
        let line = self.0;
        self.1.extend(value.map(|value| Entry {
            key: key.to_owned(),
            line,
            value: Node { line, value },
        }));
        self
    }

    pub(super) fn text<T: ToString>(self, key: &str, value: Option<T>) -> Self {
        self.with(key, value.map(|it| Value::Text(it.to_string())))
    }

    pub(super) fn number<T: Into<i128>>(self, key: &str, value: Option<T>) -> Self {
        self.with(key, value.map(|it| Value::Int(it.into())))
    }

    pub(super) fn flag(self, key: &str, value: Option<bool>) -> Self {
        self.with(key, value.map(Value::Bool))
    }

    pub(super) fn duration(self, key: &str, value: Option<Duration>) -> Self {
        let text = |it: Duration| match it.subsec_millis() {
            0 => format!("{}s", it.as_secs()),
            _ => format!("{}ms", it.as_millis()),
        };
        self.text(key, value.map(text))
    }

    pub(super) fn list(self, key: &str, items: impl IntoIterator<Item = Node>) -> Self {
        let items = Vec::from_iter(items);
        self.with(key, (!items.is_empty()).then_some(Value::List(items)))
    }

    /// A list, or its only item.
    pub(super) fn texts<T: ToString>(self, key: &str, items: impl IntoIterator<Item = T>) -> Self {
        let (line, mut items) = (self.0, Vec::from_iter(items));
        match items.len() {
            1 => self.text(key, items.pop()),
            _ => self.list(
                key,
                items.iter().map(|it| Node { line, value: Value::Text(it.to_string()) }),
            ),
        }
    }

    /// A key that is true or absent.
    pub(super) fn switch(self, key: &str, is_on: bool) -> Self {
        self.flag(key, is_on.then_some(true))
    }

    pub(super) fn nested(self, key: &str, map: Option<Self>) -> Self {
        self.with(key, map.map(|it| Value::Map(it.1)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.1.is_empty()
    }

    /// The content, for comparing maps from different statements.
    pub(super) fn rendered(&self) -> String {
        let mut text = String::new();
        render::keys(&mut text, &self.1, 0);
        text
    }

    pub(super) fn node(self) -> Node {
        Node { line: self.0, value: Value::Map(self.1) }
    }
}
