//! Parses the YAML or JSON file of `kube-vip manager`. Keys come from the settings table and are case-insensitive.

use std::path::Path;

use anyhow::{Result, bail};

use super::resolve::{Origin, Problem};
use super::setting::{Empty, Kind, Setting};
use super::table::{self, NameKind, OLD, ObsoleteSetting};
use crate::text::encoding::{self, DecodeError};
use crate::text::yaml::{self, Entry, Node, Value};
use crate::text::{MAX_FILE_BYTES, nearest, quote, read_file, words};

/// A parsed settings file.
#[derive(Clone, Debug, Default)]
pub struct File {
    values: Vec<Line>,
    notices: Vec<String>,
    problems: Vec<Problem>,
}

#[derive(Clone, Debug)]
struct Line {
    setting: &'static str,
    text: String,
    place: String,
}

impl File {
    /// Reads a file. Errors are stored, and reported with those of flags and variables.
    pub fn read(path: &Path) -> Self {
        let name = path.display().to_string();
        let extension =
            path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        if !["json", "yaml", "yml"].contains(&extension.to_ascii_lowercase().as_str()) {
            return Self::refused(name, "the file name must end in .yaml, .yml or .json");
        }

        match read_file(path) {
            Ok(bytes) if bytes.len() > MAX_FILE_BYTES => Self::refused(name, "file too large"),
            Ok(bytes) => match encoding::text(&bytes) {
                Ok(text) => Self::parse(&name, &text),
                Err(DecodeError { line, message }) => {
                    Self::refused(format!("{name}, line {line}"), &message)
                }
            },
            Err(error) => Self::refused(name, &format!("failed to read: {error}")),
        }
    }

    /// Reads a file's text; `name` is for messages.
    pub fn parse(name: &str, text: &str) -> Self {
        let root = match yaml::parse(text) {
            Ok(root) => root,
            Err(error) => {
                let line = error.line.map_or(String::new(), |line| format!(", line {line}"));
                return Self::refused(format!("{name}{line}"), &error.message);
            }
        };

        let mut file = Self::default();
        match &root.value {
            Value::Null => {}
            Value::Map(entries) => file.add_entries(name, "", entries),
            _ => {
                return Self::refused(name.to_owned(), "expected a map, e.g. `enableARP: true`");
            }
        }
        file
    }

    fn refused(origin: String, message: &str) -> Self {
        let problems = vec![Problem { place: origin, message: message.to_owned() }];
        Self { problems, ..Self::default() }
    }

    /// Records the settings in a map and its nested maps, and a notice for each other key. `name` is the file's, and
    /// `prefix` is the map's path with a final dot.
    fn add_entries(&mut self, name: &str, prefix: &str, entries: &[Entry]) {
        for Entry { key, line, value } in entries {
            let path = format!("{prefix}{key}");
            let place = format!("{name}, line {line}: {path}");

            if let Some(setting) = setting_at(&path) {
                self.add_value(setting, value, place);
            } else if let Value::Map(entries) = &value.value
                && has_keys_under(&path)
            {
                self.add_entries(name, &format!("{path}."), entries);
            } else if let Some(old) = obsolete_setting_at(&path) {
                self.notices.push(format!("{place}: {}", old.why));
            } else {
                self.notices.push(format!("{name}, line {line}: {}", unknown_key(&path)));
            }
        }
    }

    fn add_value(&mut self, setting: &Setting, value: &Node, place: String) {
        match flag_text(setting.kind, value) {
            Ok(Some(text)) => self.values.push(Line { setting: setting.name, text, place }),
            Ok(None) => {}
            Err(error) => self.problems.push(Problem { place, message: error.to_string() }),
        }
    }

    /// The file's value for a setting, and where it is in the file. An empty value counts as unset, unless the setting
    /// allows it.
    pub(super) fn value(&self, setting: &Setting) -> Option<(String, Origin)> {
        let line = self.values.iter().find(|line| line.setting == setting.name)?;
        if line.text.is_empty() && setting.empty == Empty::Unset {
            return None;
        }
        Some((line.text.clone(), Origin::File(line.place.clone())))
    }

    pub(super) fn notices(&self) -> &[String] {
        &self.notices
    }

    pub(super) fn problems(&self) -> &[Problem] {
        &self.problems
    }
}

fn keys() -> impl Iterator<Item = &'static str> {
    table::all().filter_map(|setting| setting.key)
}

/// Finds the setting for a dotted key path in a settings file, ignoring case.
fn setting_at(path: &str) -> Option<&'static Setting> {
    let is_path = |name: &str| name.eq_ignore_ascii_case(path);
    let by_key = table::all().find(|setting| setting.key.is_some_and(is_path));
    // Also accept variable names, which users know from manifests.
    by_key.or_else(|| table::all().find(|setting| setting.variable.is_some_and(is_path)))
}

fn obsolete_setting_at(path: &str) -> Option<&'static ObsoleteSetting> {
    OLD.iter().find(|old| old.place == NameKind::Key && old.name.eq_ignore_ascii_case(path))
}

fn has_keys_under(path: &str) -> bool {
    let prefix = format!("{path}.").to_ascii_lowercase();
    keys().any(|key| key.to_ascii_lowercase().starts_with(&prefix))
}

fn unknown_key(path: &str) -> String {
    let known: Vec<&str> = keys().collect();
    let shown = quote(path);
    match nearest(path, &known) {
        Some(near) => format!("unknown key {shown}; did you mean {near}?"),
        None => format!("unknown key {shown}"),
    }
}

/// Converts a YAML value to flag syntax; `None` for null.
fn flag_text(kind: Kind, node: &Node) -> Result<Option<String>> {
    let text = match &node.value {
        Value::Null => return Ok(None),
        Value::List(list) if kind == Kind::List => {
            let words: Result<Vec<_>> = list.iter().map(word).collect();
            words?.join(",")
        }
        Value::Map(entries) if kind == Kind::Object => {
            let mut object = serde_json::Map::new();
            for entry in entries {
                object.insert(entry.key.clone(), word(&entry.value)?.into());
            }
            serde_json::Value::Object(object).to_string()
        }
        Value::Text(text) if kind == Kind::Bool => canonical_boolean(text),
        _ => word(node)?,
    };
    Ok(Some(text))
}

/// Rewrites YAML 1.1 booleans such as `yes` to `true` or `false`, and keeps any other text.
fn canonical_boolean(text: &str) -> String {
    match words::yes_or_no(text) {
        Some(is_on) => is_on.to_string(),
        None => text.to_owned(),
    }
}

/// Converts a single YAML value to the text that a flag would have. A map is taken for a BGP peer, and a list is an
/// error.
fn word(node: &Node) -> Result<String> {
    match &node.value {
        Value::Null => Ok(String::new()),
        Value::Bool(value) => Ok(value.to_string()),
        Value::Int(value) => Ok(value.to_string()),
        Value::Float(value) => Ok(value.to_string()),
        Value::Text(text) => Ok(text.clone()),
        Value::Map(entries) => router(entries),
        Value::List(_) => bail!("expected a single value, found a list"),
    }
}

/// Converts a BGP peer map to `address:as:password:multihop:port:options:bfd`.
fn router(entries: &[Entry]) -> Result<String> {
    const KEYS: [&str; 7] = ["address", "as", "password", "multiHop", "port", "options", "bfd"];

    let mut fields = vec![String::new(); KEYS.len()];
    for Entry { key, value, .. } in entries {
        let Some(index) = KEYS.iter().position(|known| known.eq_ignore_ascii_case(key)) else {
            let hint = match nearest(key, &KEYS) {
                Some(near) => format!("did you mean {near}?"),
                None => format!("expected one of {}", KEYS.join(", ")),
            };
            bail!("unknown key {}; {hint}", quote(key));
        };

        fields[index] = match (KEYS[index], &value.value) {
            ("options", Value::Map(options)) => router_options(options)?,
            (key, Value::Map(_)) => bail!("{key}: expected a single value, found a map"),
            ("bfd", _) => router_bfd(value)?,
            ("multiHop", Value::Text(text)) => canonical_boolean(text),
            _ => word(value)?,
        };
    }

    // Colons separate the fields, so an IPv6 address needs brackets.
    let address = &mut fields[0];
    if address.contains(':') && !address.starts_with('[') && !address.starts_with("unnumbered:") {
        *address = format!("[{address}]");
    }
    Ok(fields.join(":").trim_end_matches(':').to_owned())
}

/// Converts a map to `key=value;key=value`. The items of a list are separated by blanks.
fn router_options(entries: &[Entry]) -> Result<String> {
    let mut options = Vec::new();
    for Entry { key, value, .. } in entries {
        let text = match &value.value {
            Value::List(items) => items.iter().map(word).collect::<Result<Vec<_>>>()?.join(" "),
            _ => word(value)?,
        };
        options.push(format!("{key}={text}"));
    }
    Ok(options.join(";"))
}

/// Converts a peer's `bfd` to the last field of the colon-separated peer syntax: `true`, `false`, or timers such as
/// `true;300;300;3`.
///
/// Other values must be rejected here. The field before it, the options, may contain colons itself, so the parser of
/// that syntax would take them for a part of the options.
fn router_bfd(node: &Node) -> Result<String> {
    let text = word(node)?;
    let has_timers = text.contains(';');
    if text.is_empty() || has_timers {
        return Ok(text);
    }

    match words::yes_or_no(&text).or_else(|| words::boolean(&text)) {
        Some(is_on) => Ok(is_on.to_string()),
        None => {
            bail!("bfd: {} is invalid: expected true, false or true;300;300;3", quote(&text))
        }
    }
}
