//! Parses YAML into a tree with line numbers.
//!
//! Typed deserialization stops at the first error. A tree lets readers report every error with its key, value and
//! remedy.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{Spanned, budget, options};

use super::quote;

/// A YAML value and its line number.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) line: u64,
    pub(crate) value: Value,
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Int(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) line: u64,
    pub(crate) value: Node,
}

#[derive(Debug)]
pub(crate) struct SyntaxError {
    pub(crate) line: Option<u64>,
    pub(crate) message: String,
}

/// Parses one YAML document into a tree with line numbers, within limits on its size and depth. The error is worded for
/// users.
pub(crate) fn parse(text: &str) -> Result<Node, SyntaxError> {
    let options = options! {
        // Allows 10,000 load balancers with 10 backends each, but stops alias bombs and stack overflows.
        budget: budget! {
            max_events: 4_000_000,
            max_nodes: 2_000_000,
            max_aliases: 10_000,
            max_anchors: 10_000,
            max_depth: 32,
            max_documents: 1,
            max_merge_keys: 10_000,
            max_total_scalar_bytes: super::MAX_FILE_BYTES,
        },
        alias_limits: serde_saphyr::alias_limits! {
            max_total_replayed_events: 200_000,
            max_replay_stack_depth: 16,
        },
        // Keep values like `007` and `yes` as strings. Callers that expect a boolean parse `yes` themselves.
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        strict_booleans: true,
        with_snippet: false,
    };

    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        let error = error.without_snippet();
        let line = error.location().map(|location| location.line()).filter(|line| *line > 0);
        SyntaxError { line, message: reword(&error.to_string()) }
    })
}

/// Rewrites an error message of the YAML library for users. An unknown one only loses its location and line breaks.
fn reword(message: &str) -> String {
    if let Some(rest) = message.strip_prefix("duplicate mapping key: ") {
        let key = rest.split(',').next().unwrap_or(rest);
        return format!("the key {} appears twice; remove one of them", quote(key));
    }
    if let Some(advice) = advice_for(message) {
        return advice.to_owned();
    }

    let without_location = message.split(" at line ").next().unwrap_or(message);
    let one_line = without_location.split_whitespace().collect::<Vec<_>>().join(" ");
    format!("invalid YAML: {one_line}")
}

/// The text to show instead of a known error message of the YAML library, which is recognised by a part of its wording.
fn advice_for(message: &str) -> Option<&'static str> {
    let has = |part: &str| message.contains(part);
    let advice = if has("Documents {") || has("multiple documents") {
        "there is a second document (---); keep one"
    } else if has("Depth {") || has("recursion limit") {
        "lists and maps are nested too deep"
    } else if has("budget breached") || has("alias replay") || has("Anchor") {
        "too many values or alias expansions; rewrite the file without aliases"
    } else if has("null into string") || has("expected string scalar") {
        "a key must be plain text, like `port: 80`"
    } else if has("mapping values are not allowed") {
        "unexpected colon; put a value that contains \": \" or ends in \":\" in quotes"
    } else if has("tabs disallowed") {
        "indent with spaces, not with tabs"
    } else if has("alias references unknown anchor") {
        "an alias (*name) names no anchor (&name) above; put text that begins with * in quotes"
    } else if has("ecursive reference") {
        // The first letter is left out to match both "Recursive" and "recursive".
        "an alias (*name) is recursive; replace it with its value"
    } else if has("non-finite float") {
        "a number must be finite"
    } else {
        return None;
    };
    Some(advice)
}

impl Entry {
    /// Compares the key case-insensitively.
    pub(crate) fn is(&self, key: &str) -> bool {
        self.key.eq_ignore_ascii_case(key)
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let spanned = Spanned::<Value>::deserialize(deserializer)?;
        Ok(Self { line: spanned.referenced.line(), value: spanned.value })
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        Value::deserialize(deserializer)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Int(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Int(value.into()))
    }

    fn visit_i128<E>(self, value: i128) -> Result<Value, E> {
        Ok(Value::Int(value))
    }

    fn visit_u128<E>(self, value: u128) -> Result<Value, E> {
        Ok(i128::try_from(value).map_or(Value::Text(value.to_string()), Value::Int))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_string<E>(self, value: String) -> Result<Value, E> {
        Ok(Value::Text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(node) = access.next_element()? {
            list.push(node);
        }
        Ok(Value::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut map = Vec::new();
        while let Some(key) = access.next_key::<Spanned<String>>()? {
            let line = key.referenced.line();
            map.push(Entry { key: key.value, line, value: access.next_value()? });
        }
        Ok(Value::Map(map))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> (Option<u64>, String) {
        let error = parse(text).expect_err(text);
        (error.line, error.message)
    }

    #[test]
    fn syntax_errors_report_their_line() {
        for (text, line, part) in [
            ("a: 1\na: 2\n", 2, "the key \"a\" appears twice"),
            ("a:\n\tb: 1\n", 2, "indent with spaces"),
            ("a: 1\n---\nb: 2\n", 2, "second document"),
            ("a: fd00::\n", 1, "in quotes"),
            ("a: *nope\n", 1, "names no anchor"),
            ("a: &a [*a]\n", 1, "is recursive"),
            ("~: 1\n", 1, "a key must be plain text"),
            ("? {a: b}\n: c\n", 1, "a key must be plain text"),
            ("a: .nan\n", 1, "must be finite"),
            ("a: [1, 2\n", 1, "unclosed bracket"),
            ("a: 'x\n", 1, "unclosed quote"),
            ("a: \0\n", 1, "unexpected character"),
        ] {
            let (at, message) = refusal(text);
            assert_eq!(at, Some(line), "{text:?}: {message}");
            assert!(message.contains(part), "{text:?}: {message}");
        }
    }

    #[test]
    fn absent_content_is_null() {
        for text in ["", "---\n", "# only a comment\n", "\u{feff}"] {
            assert!(matches!(parse(text).map(|node| node.value), Ok(Value::Null)), "{text:?}");
        }
    }

    #[test]
    fn numeric_text_stays_text_if_digits_would_be_lost() {
        for text in ["007", "1_000", "1:20", "yes", "fd00::1", "'12'"] {
            let node = parse(text).expect("valid");
            assert!(matches!(node.value, Value::Text(_)), "{text}: {:?}", node.value);
        }
    }

    #[test]
    fn deep_nesting_and_alias_bombs_are_rejected() {
        assert!(refusal(&"[".repeat(100_000)).1.contains("nested too deep"));
        let steps: String = (0..5000).map(|depth| " ".repeat(depth) + "a:\n").collect();
        assert!(refusal(&steps).1.contains("nested too deep"));

        let mut bomb = String::from("a0: &a0 [x,x,x,x,x,x,x,x,x,x]\n");
        for i in 1..12 {
            let list = vec![format!("*a{}", i - 1); 10].join(",");
            bomb += &format!("a{i}: &a{i} [{list}]\n");
        }
        assert!(refusal(&bomb).1.contains("without aliases"), "{:?}", refusal(&bomb));
    }
}
