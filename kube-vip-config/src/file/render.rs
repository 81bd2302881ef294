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
        let empty_file = "";
        let config = top_level::read(empty_file, "the command line", &host_name(), self)?;
        let mut root = Node { line: 0, value: Value::Map(Vec::new()) };
        self.apply_to(&mut root);
        Ok(file(&root, &config))
    }
}

/// Renders a YAML tree as a configuration file with its explanatory comments. `config` is the parsed form of `root`.
pub(super) fn file(root: &Node, config: &Config) -> String {
    let mut text = HEAD.to_owned();
    if let Value::Map(entries) = &root.value {
        write_map(&mut text, entries, 0);
    }
    if config.election.secret().is_some() {
        text.push_str(SECRET);
    }
    text
}

/// Appends a map's entries to `text` as YAML, indented by `depth` levels.
pub(super) fn write_map(text: &mut String, entries: &[Entry], depth: usize) {
    for (index, Entry { key, value: node, .. }) in entries.iter().enumerate() {
        // If the map is a list item, its first key follows the item's dash on the same line.
        let follows_dash = index == 0 && text.ends_with("- ");
        let indent = if follows_dash { 0 } else { 2 * depth };
        let _ = write!(text, "{:indent$}{key}:", "");

        match &node.value {
            Value::Map(entries) => {
                text.push('\n');
                write_map(text, entries, depth + 1);
            }
            Value::List(list) => {
                text.push('\n');
                write_list(text, list, depth);
            }
            // Passwords and hexadecimal data are always quoted, so that YAML never reads their digits as a number.
            Value::Text(string) if key == "password" || key == "sendHex" => {
                let _ = writeln!(text, " {}", serde_json::json!(string));
            }
            other => {
                let _ = writeln!(text, " {}", scalar(other));
            }
        }
    }
}

/// Appends a list's items to `text` as YAML, indented by `depth` levels.
fn write_list(text: &mut String, items: &[Node], depth: usize) {
    for item in items {
        let _ = write!(text, "{:indent$}- ", "", indent = 2 * depth);
        if let Value::Map(entries) = &item.value {
            write_map(text, entries, depth + 1);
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
        Value::Text(text) if needs_no_quotes(text) => text.clone(),
        Value::Text(text) => serde_json::to_string(text).unwrap_or_default(),
        Value::Null | Value::List(_) | Value::Map(_) => "null".to_owned(),
    }
}

/// Whether the text can be written in YAML without quotes: simple words that are no YAML keyword, an integer without a
/// leading zero, or an IPv4 address.
fn needs_no_quotes(text: &str) -> bool {
    const YAML_KEYWORDS: [&str; 9] = ["true", "false", "yes", "no", "on", "off", "null", "y", "n"];

    let is_word = text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | ' ' | '.'))
        && !text.ends_with(' ')
        && !YAML_KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    let is_number = !text.starts_with('0') && text.parse::<u32>().is_ok();
    is_word || is_number || text.parse::<Ipv4Addr>().is_ok()
}
