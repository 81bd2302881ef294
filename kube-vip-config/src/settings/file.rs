//! Parses the YAML or JSON file of `kube-vip manager`. Keys come from the settings table and are case-insensitive.

use std::path::Path;

use anyhow::{Result, bail};

use super::resolve::{Origin, Problem};
use super::setting::{Empty, Kind, Setting};
use super::table::{self, NameKind, OLD, ObsoleteSetting};
use crate::text::decode;
use crate::text::yaml::{self, Entry, Node, Value};
use crate::text::{MAX_FILE_BYTES, nearest, quote, read_file, words};

/// A parsed settings file.
#[derive(Clone, Debug, Default)]
pub struct File {
    values: Vec<FileValue>,
    notices: Vec<String>,
    problems: Vec<Problem>,
}

/// The value that the file gives a setting, in flag syntax.
#[derive(Clone, Debug)]
struct FileValue {
    setting: &'static str,
    text: String,
    /// The file, line and key, for messages.
    place: String,
}

impl File {
    /// Reads and parses a settings file. It never fails: errors are stored in the result, to be reported together with
    /// those of flags and variables.
    pub fn read(path: &Path) -> Self {
        let file_name = path.display().to_string();
        let extension =
            path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        if !["json", "yaml", "yml"].contains(&extension.to_ascii_lowercase().as_str()) {
            return Self::with_error(file_name, "the file name must end in .yaml, .yml or .json");
        }

        let bytes = match read_file(path) {
            Ok(bytes) => bytes,
            Err(error) => return Self::with_error(file_name, &format!("failed to read: {error}")),
        };
        if bytes.len() > MAX_FILE_BYTES {
            return Self::with_error(file_name, "file too large");
        }

        match decode(&bytes) {
            Ok(text) => Self::parse(&file_name, &text),
            Err(error) => {
                Self::with_error(format!("{file_name}, line {}", error.line), &error.to_string())
            }
        }
    }

    /// Parses the YAML or JSON text of a settings file, and stores any errors in the result. `file_name` is for
    /// messages.
    pub fn parse(file_name: &str, text: &str) -> Self {
        let root = match yaml::parse(text) {
            Ok(root) => root,
            Err(error) => {
                let place = match error.line {
                    Some(line) => format!("{file_name}, line {line}"),
                    None => file_name.to_owned(),
                };
                return Self::with_error(place, &error.message);
            }
        };

        match &root.value {
            Value::Null => Self::default(),
            Value::Map(entries) => {
                let top_level_prefix = "";
                let mut file = Self::default();
                file.add_entries(file_name, top_level_prefix, entries);
                file
            }
            _ => Self::with_error(file_name.to_owned(), "expected a map, e.g. `enableARP: true`"),
        }
    }

    /// A file without settings, and with one error at `place`.
    fn with_error(place: String, message: &str) -> Self {
        let problems = vec![Problem { place, message: message.to_owned() }];
        Self { problems, ..Self::default() }
    }

    /// Records the settings in a YAML map and its nested maps, and a warning for each obsolete or unknown key. `prefix`
    /// is the map's own key path with a final dot, such as `bgpConfig.`.
    fn add_entries(&mut self, file_name: &str, prefix: &str, entries: &[Entry]) {
        for Entry { key, line, value: node } in entries {
            let path = format!("{prefix}{key}");
            let place = format!("{file_name}, line {line}: {path}");

            if let Some(setting) = setting_at(&path) {
                self.add_value(setting, node, place);
            } else if let Value::Map(nested_entries) = &node.value
                && has_settings_under(&path)
            {
                self.add_entries(file_name, &format!("{path}."), nested_entries);
            } else if let Some(obsolete) = obsolete_setting_at(&path) {
                self.notices.push(format!("{place}: {}", obsolete.why));
            } else {
                self.notices
                    .push(format!("{file_name}, line {line}: {}", unknown_key_message(&path)));
            }
        }
    }

    /// Records a setting's value, or an error if it has the wrong shape. A null value is ignored.
    fn add_value(&mut self, setting: &Setting, value: &Node, place: String) {
        match flag_text(setting.kind, value) {
            Ok(Some(text)) => self.values.push(FileValue { setting: setting.name, text, place }),
            Ok(None) => {}
            Err(error) => self.problems.push(Problem { place, message: error.to_string() }),
        }
    }

    /// The file's value for a setting, and where it is in the file. An empty value counts as unset, unless the setting
    /// allows it.
    pub(super) fn value(&self, setting: &Setting) -> Option<(String, Origin)> {
        let value = self.values.iter().find(|value| value.setting == setting.name)?;
        if value.text.is_empty() && setting.empty == Empty::Unset {
            return None;
        }
        Some((value.text.clone(), Origin::File(value.place.clone())))
    }

    pub(super) fn notices(&self) -> &[String] {
        &self.notices
    }

    pub(super) fn problems(&self) -> &[Problem] {
        &self.problems
    }
}

fn known_keys() -> impl Iterator<Item = &'static str> {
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

fn has_settings_under(path: &str) -> bool {
    let prefix = format!("{path}.").to_ascii_lowercase();
    known_keys().any(|key| key.to_ascii_lowercase().starts_with(&prefix))
}

fn unknown_key_message(path: &str) -> String {
    let known: Vec<&str> = known_keys().collect();
    let shown = quote(path);
    match nearest(path, &known) {
        Some(near) => format!("unknown key {shown}; did you mean {near}?"),
        None => format!("unknown key {shown}"),
    }
}

/// Converts the YAML value of a setting of this `kind` to the text that its flag would have; `None` for null. The items
/// of a list setting are joined with commas, and the map of an object setting becomes JSON.
fn flag_text(kind: Kind, node: &Node) -> Result<Option<String>> {
    let text = match &node.value {
        Value::Null => return Ok(None),
        Value::List(items) if kind == Kind::List => join_items(items, ",")?,
        Value::Map(entries) if kind == Kind::Object => {
            let mut object = serde_json::Map::new();
            for entry in entries {
                object.insert(entry.key.clone(), single_value_text(&entry.value)?.into());
            }
            serde_json::Value::Object(object).to_string()
        }
        Value::Text(text) if kind == Kind::Bool => canonical_boolean(text),
        _ => single_value_text(node)?,
    };
    Ok(Some(text))
}

/// Converts the items of a YAML list to text, and joins them with `separator`.
fn join_items(items: &[Node], separator: &str) -> Result<String> {
    let texts: Vec<String> = items.iter().map(single_value_text).collect::<Result<_>>()?;
    Ok(texts.join(separator))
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
fn single_value_text(node: &Node) -> Result<String> {
    match &node.value {
        Value::Null => Ok(String::new()),
        Value::Bool(value) => Ok(value.to_string()),
        Value::Int(value) => Ok(value.to_string()),
        Value::Float(value) => Ok(value.to_string()),
        Value::Text(text) => Ok(text.clone()),
        Value::Map(entries) => bgp_peer_text(entries),
        Value::List(_) => bail!("expected a single value, found a list"),
    }
}

/// Converts a BGP peer from a YAML map to the syntax of its flag, `address:as:password:multihop:port:options:bfd`. An
/// absent key gives an empty field, and empty fields at the end are left out.
fn bgp_peer_text(entries: &[Entry]) -> Result<String> {
    /// The map's keys, in the order of the fields.
    const KEYS: [&str; 7] = ["address", "as", "password", "multiHop", "port", "options", "bfd"];
    const ADDRESS_INDEX: usize = 0;

    let mut fields = vec![String::new(); KEYS.len()];
    for Entry { key, value, .. } in entries {
        let Some(index) = KEYS.iter().position(|known| known.eq_ignore_ascii_case(key)) else {
            let hint = match nearest(key, &KEYS) {
                Some(near) => format!("did you mean {near}?"),
                None => format!("expected one of {}", KEYS.join(", ")),
            };
            bail!("unknown key {}; {hint}", quote(key));
        };
        fields[index] = bgp_peer_field(KEYS[index], value)?;
    }

    // Colons separate the fields, so an IPv6 address needs brackets.
    let address = &mut fields[ADDRESS_INDEX];
    if address.contains(':') && !address.starts_with('[') && !address.starts_with("unnumbered:") {
        *address = format!("[{address}]");
    }
    Ok(fields.join(":").trim_end_matches(':').to_owned())
}

/// Converts the YAML value of a BGP peer's `key` to the text of that field. Only `options` may be a map.
fn bgp_peer_field(key: &str, node: &Node) -> Result<String> {
    match (key, &node.value) {
        ("options", Value::Map(options)) => bgp_peer_options(options),
        (_, Value::Map(_)) => bail!("{key}: expected a single value, found a map"),
        ("bfd", _) => bgp_peer_bfd(node),
        ("multiHop", Value::Text(text)) => Ok(canonical_boolean(text)),
        _ => single_value_text(node),
    }
}

/// Converts a BGP peer's options from a YAML map to `key=value;key=value`. A list's items are separated by spaces.
fn bgp_peer_options(entries: &[Entry]) -> Result<String> {
    let mut options = Vec::new();
    for Entry { key, value: node, .. } in entries {
        let text = match &node.value {
            Value::List(items) => join_items(items, " ")?,
            _ => single_value_text(node)?,
        };
        options.push(format!("{key}={text}"));
    }
    Ok(options.join(";"))
}

/// Converts a BGP peer's `bfd` key to the last field of the text form of a peer, `...:OPTIONS:BFD`. The result is
/// empty, `true`, `false`, or has timers, like `true;300;300;3`.
///
/// An invalid value must be rejected here. The parser of the text form would read it as a part of OPTIONS, which may
/// contain colons.
fn bgp_peer_bfd(node: &Node) -> Result<String> {
    let text = single_value_text(node)?;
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
