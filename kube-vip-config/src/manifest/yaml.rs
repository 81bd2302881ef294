//! Emits YAML like `kubectl` and Go kube-vip: sorted keys, unindented lists and minimal quoting.

use std::fmt::Write as _;
use std::net::Ipv6Addr;

use serde_json::{Map, Value};

/// One document per value.
pub fn to_yaml(documents: &[Value]) -> String {
    let texts = documents.iter().map(|document| {
        let mut text = String::new();
        write(&mut text, document, 0);
        text
    });
    texts.collect::<Vec<_>>().join("---\n")
}

/// Appends a value as YAML. Its first line continues the current one, and the others are indented by `depth` levels.
fn write(text: &mut String, value: &Value, depth: usize) {
    match value {
        Value::Object(map) if !map.is_empty() => entries(text, map, depth),
        Value::Array(list) if !list.is_empty() => {
            for (index, value) in list.iter().enumerate() {
                let indent = if index == 0 { 0 } else { 2 * depth };
                let _ = write!(text, "{:indent$}- ", "");
                write(text, value, depth + 1);
            }
        }
        other => {
            let _ = writeln!(text, "{}", scalar(other));
        }
    }
}

/// Writes a map, starting on the current line.
fn entries(text: &mut String, map: &Map<String, Value>, depth: usize) {
    // Sort explicitly, in case a dependency enables `serde_json`'s `preserve_order`.
    let mut keys: Vec<_> = map.iter().collect();
    keys.sort_by_key(|(key, _)| *key);

    for (index, (key, value)) in keys.into_iter().enumerate() {
        let indent = if index == 0 { 0 } else { 2 * depth };
        let _ = write!(text, "{:indent$}{}:", "", quote_if_needed(key));
        match value {
            Value::Object(map) if !map.is_empty() => {
                let _ = write!(text, "\n{:indent$}", "", indent = 2 * (depth + 1));
                write(text, value, depth + 1);
            }
            Value::Array(list) if !list.is_empty() => {
                let _ = write!(text, "\n{:indent$}", "", indent = 2 * depth);
                write(text, value, depth);
            }
            _ => {
                text.push(' ');
                write(text, value, depth);
            }
        }
    }
}

fn scalar(value: &Value) -> String {
    match value {
        Value::String(text) => quote_if_needed(text),
        // Numbers, booleans, null and empty collections are the same as in JSON.
        other => other.to_string(),
    }
}

/// Renders a string, with JSON quoting (valid in YAML) if it would be ambiguous.
fn quote_if_needed(text: &str) -> String {
    if is_plain(text) {
        return text.to_owned();
    }

    let mut quoted = String::new();
    for c in Value::from(text).to_string().chars() {
        if is_unprintable(c) {
            let _ = write!(quoted, "\\u{:04x}", u32::from(c));
        } else {
            quoted.push(c);
        }
    }
    quoted
}

/// Whether a character is non-printable (YAML 1.2 §5.1) or a line break.
fn is_unprintable(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Whether YAML reads the text as this same string without quotes, rather than as syntax, a number or a boolean.
fn is_plain(text: &str) -> bool {
    const RESERVED_WORDS: [&str; 11] =
        ["true", "false", "yes", "no", "on", "off", "null", "y", "n", "~", "<<"];

    let mut chars = text.chars();
    let Some(first) = chars.next() else { return false };
    let starts_plainly = match first {
        '-' | '?' | ':' => chars.next().is_some_and(|c| !c.is_whitespace()),
        _ => !first.is_whitespace() && !",[]{}#&*!|>'\"%@`=".contains(first),
    };

    // Quote strings that resemble numbers, times or dates. IPv6 addresses, and strings with two dots such as IPv4
    // addresses and versions, are safe.
    let is_address = text.contains("::") && text.parse::<Ipv6Addr>().is_ok();
    let looks_like_number = text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        && text.chars().all(|c| c.is_ascii_hexdigit() || "+-._: xoXOtTzZiInN".contains(c))
        && text.matches('.').count() < 2;

    let starts_with_document_marker = text.starts_with("---") || text.starts_with("...");
    let has_key_or_comment = text.ends_with(':') || text.contains(": ") || text.contains(" #");
    let is_reserved = RESERVED_WORDS.contains(&text.to_ascii_lowercase().as_str());

    starts_plainly
        && (is_address || !looks_like_number)
        && !starts_with_document_marker
        && !has_key_or_comment
        && !is_reserved
        && !text.ends_with(' ')
        && !text.chars().any(is_unprintable)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn output_has_the_conventional_layout() {
        let list = json!([{ "name": "x", "list": ["ALL"] }, { "name": "y" }]);
        let value = json!({
            "spec": { "b": list, "a": {}, "on": true },
            "kind": "Pod",
        });
        let expected = "\
kind: Pod
spec:
  a: {}
  b:
  - list:
    - ALL
    name: x
  - name: \"y\"
  \"on\": true
";
        assert_eq!(to_yaml(std::slice::from_ref(&value)), expected);
        assert_eq!(to_yaml(&[value, json!({ "a": 1 })]), format!("{expected}---\na: 1\n"));
    }

    #[test]
    fn strings_are_quoted_only_when_necessary() {
        for text in [
            "eth0",
            ":2112",
            "--noBPF",
            "::1",
            "192.168.0.40",
            "0.1.0",
            "fd00::1",
            "2001:db8::1",
            "32,128",
            "192.168.0.10:65000::false,192.168.0.11:65000::false",
            "plndr-cp-lock",
            "kube-vip.io/kube-vip-class",
            "/etc/kubernetes/admin.conf",
            "ghcr.io/kube-vip/kube-vip:v1.2.3",
        ] {
            assert_eq!(quote_if_needed(text), text);
        }
        for text in
            ["", "true", "No", "32", "-4", "1.5", "0x1f", "1:20", "1e3", "2026-12-18", ".inf"]
        {
            assert_eq!(quote_if_needed(text), format!("{text:?}"));
        }
    }

    proptest! {
        #[test]
        fn output_round_trips(
            texts in prop::collection::vec(".{0,12}|[-+.:0-9a-fx ]{0,8}", 1..4),
        ) {
            let pair = |text: &String| (text.clone(), Value::from(text.as_str()));
            let map: Map<String, Value> = texts.iter().map(pair).collect();
            let value = json!({ "list": texts, "map": map, "nested": [[texts]] });
            let text = to_yaml(std::slice::from_ref(&value));
            let read = serde_saphyr::from_str::<Value>(&text).map_err(|error| error.to_string());
            prop_assert_eq!(read, Ok(value), "{}", text);
        }
    }
}
