//! Generates a configuration file from flags, for `kube-vip sample config`.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

use super::overrides::Overrides;
use super::top_level;
use crate::config::{Config, ConfigError};
use crate::text::host_name;
use crate::text::yaml::{Entry, Node, Value};

const HEAD: &str = "\
# Start it with: kube-vip start -c /etc/kube-vip/config.yaml
# For an annotated example, run `kube-vip sample config` without flags.
";

/// Refers to a secret file, because generated configurations get shared.
const SECRET: &str = "\
# Run `kube-vip secret /etc/kube-vip/secret` on one host, then copy the file to the others.
secretFile: /etc/kube-vip/secret
";

impl Overrides {
    /// Validates the flags and renders the equivalent configuration file.
    pub fn render(&self) -> Result<String, ConfigError> {
        let config = top_level::read("", "the command line", &host_name(), self)?;
        let mut root = Node { line: 0, value: Value::Map(Vec::new()) };
        self.apply_to(&mut root);
        Ok(file(&root, &config))
    }
}

/// Renders a YAML tree as a configuration file with its explanatory comments. `config` is the parsed form of `root`.
pub(super) fn file(root: &Node, config: &Config) -> String {
    let mut text = HEAD.to_owned();
    if let Value::Map(entries) = &root.value {
        keys(&mut text, entries, 0);
    }
    if config.election.secret().is_some() {
        text.push_str(SECRET);
    }
    text
}

/// Appends a map's entries to `text` as YAML, indented by `depth` levels.
pub(super) fn keys(text: &mut String, entries: &[Entry], depth: usize) {
    for (index, Entry { key, value, .. }) in entries.iter().enumerate() {
        // A list item's first key follows its dash.
        let dashed = text.ends_with("- ");
        let indent = if index == 0 && dashed { 0 } else { depth };
        let _ = write!(text, "{:indent$}{key}:", "", indent = 2 * indent);

        match &value.value {
            Value::Map(entries) => {
                text.push('\n');
                keys(text, entries, depth + 1);
            }
            Value::List(list) => {
                text.push('\n');
                list_items(text, list, depth);
            }
            // These are always quoted, so that YAML never reads their digits as a number.
            Value::Text(password) if key == "password" || key == "sendHex" => {
                let _ = writeln!(text, " {}", serde_json::json!(password));
            }
            other => {
                let _ = writeln!(text, " {}", scalar(other));
            }
        }
    }
}

/// Appends a list's items to `text` as YAML, indented by `depth` levels.
fn list_items(text: &mut String, items: &[Node], depth: usize) {
    for item in items {
        let _ = write!(text, "{:indent$}- ", "", indent = 2 * depth);
        if let Value::Map(entries) = &item.value {
            keys(text, entries, depth + 1);
        } else {
            let _ = writeln!(text, "{}", scalar(&item.value));
        }
    }
}

/// Renders a scalar, with JSON quoting (valid in YAML) if it would be ambiguous.
fn scalar(value: &Value) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::Int(value) => value.to_string(),
        Value::Float(value) => value.to_string(),
        Value::Text(text) if is_plain(text) => text.clone(),
        Value::Text(text) => serde_json::to_string(text).unwrap_or_default(),
        Value::Null | Value::List(_) | Value::Map(_) => "null".to_owned(),
    }
}

/// Whether YAML needs no quotes around the text.
fn is_plain(text: &str) -> bool {
    const WORDS: [&str; 9] = ["true", "false", "yes", "no", "on", "off", "null", "y", "n"];

    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | ' ' | '.'))
        && !text.ends_with(' ')
        && !WORDS.contains(&text.to_ascii_lowercase().as_str());
    let is_number = !text.starts_with('0') && text.parse::<u32>().is_ok();
    is_word || is_number || text.parse::<Ipv4Addr>().is_ok()
}
