//! Emits YAML like `kubectl` and Go kube-vip: sorted keys, unindented lists and minimal quoting.

use std::fmt::Write as _;
use std::net::Ipv6Addr;

use serde_json::{Map, Value};

/// Renders each value as a YAML document, and joins them with `---`.
pub fn to_yaml(documents: &[Value]) -> String {
    let mut text = String::new();
    for (index, document) in documents.iter().enumerate() {
        if index > 0 {
            text += "---\n";
        }
        write_value(&mut text, document, 0);
    }
    text
}

/// Appends a value as YAML. Its first line continues the current one, and the others are indented by `depth` levels.
fn write_value(text: &mut String, value: &Value, depth: usize) {
    match value {
        Value::Object(map) if !map.is_empty() => write_map(text, map, depth),
        Value::Array(list) if !list.is_empty() => write_list(text, list, depth),
        other => {
            let _ = writeln!(text, "{}", scalar(other));
        }
    }
}

/// Appends a YAML list. Its first item continues the current line, and the others are indented by `depth` levels.
fn write_list(text: &mut String, list: &[Value], depth: usize) {
    for (index, item) in list.iter().enumerate() {
        if index > 0 {
            write_indent(text, depth);
        }
        text.push_str("- ");
        write_value(text, item, depth + 1);
    }
}

/// Appends a YAML map with sorted keys. Its first key continues the current line, and the others are indented by
/// `depth` levels.
fn write_map(text: &mut String, map: &Map<String, Value>, depth: usize) {
    // Sort explicitly, in case a dependency enables `serde_json`'s `preserve_order`.
    let mut entries: Vec<_> = map.iter().collect();
    entries.sort_by_key(|(key, _)| *key);

    for (index, (key, value)) in entries.into_iter().enumerate() {
        if index > 0 {
            write_indent(text, depth);
        }
        let _ = write!(text, "{}:", quote_if_needed(key));

        match value {
            Value::Object(map) if !map.is_empty() => {
                text.push('\n');
                write_indent(text, depth + 1);
                write_map(text, map, depth + 1);
            }
            // As in the output of `kubectl`, a list is not indented further than its key.
            Value::Array(list) if !list.is_empty() => {
                text.push('\n');
                write_indent(text, depth);
                write_list(text, list, depth);
            }
            _ => {
                text.push(' ');
                write_value(text, value, depth);
            }
        }
    }
}

fn write_indent(text: &mut String, depth: usize) {
    for _ in 0..depth {
        text.push_str("  ");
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

    // JSON leaves some characters unescaped that YAML does not allow, so escape those too.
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

    let starts_with_document_marker = text.starts_with("---") || text.starts_with("...");
    let has_key_or_comment = text.ends_with(':') || text.contains(": ") || text.contains(" #");
    let is_reserved = RESERVED_WORDS.contains(&text.to_ascii_lowercase().as_str());

    has_plain_start(text)
        && !resembles_number(text)
        && !starts_with_document_marker
        && !has_key_or_comment
        && !is_reserved
        && !text.ends_with(' ')
        && !text.chars().any(is_unprintable)
}

/// Whether an unquoted YAML string may start as `text` does: with neither whitespace nor a character that is syntax.
fn has_plain_start(text: &str) -> bool {
    let mut chars = text.chars();
    match chars.next() {
        None => false,
        // These are syntax only if they stand alone, as in `- item`.
        Some('-' | '?' | ':') => chars.next().is_some_and(|second| !second.is_whitespace()),
        Some(first) => !first.is_whitespace() && !",[]{}#&*!|>'\"%@`=".contains(first),
    }
}

/// Whether a YAML parser might take unquoted `text` for a number, a time or a date. When in doubt, the answer is yes.
fn resembles_number(text: &str) -> bool {
    /// Beside hexadecimal digits, these occur in forms like `-1_000.5`, `0x1f`, `0o17`, `.inf`, `1:20` and timestamps.
    const NUMBER_SYMBOLS: &str = "+-._: xoXOtTzZiInN";

    let is_ipv6_address = text.contains("::") && text.parse::<Ipv6Addr>().is_ok();
    // IPv4 addresses and versions have several dots, which no number has.
    let has_several_dots = text.matches('.').count() >= 2;
    if is_ipv6_address || has_several_dots {
        return false;
    }

    text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        && text.chars().all(|c| c.is_ascii_hexdigit() || NUMBER_SYMBOLS.contains(c))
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
