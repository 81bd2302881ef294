//! Resolves each setting to one value.
//!
//! Precedence: environment variable, flag, file, default.

use std::collections::BTreeMap;
use std::fmt;

use kube_vip_types::Installation;

use super::file::File;
use super::setting::{Empty, Kind, Setting};
use super::table::{self, NameKind, OLD};
use crate::text::{nearest, quote, words};

/// Name and value pairs in input order. Flag names have no dashes.
pub type Words = Vec<(String, String)>;

/// The source of a setting's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// A line of the configuration file.
    File(String),
    Flag(&'static str),
    Variable(&'static str),
}

/// The value of a setting.
#[derive(Clone, Debug)]
pub struct Value {
    pub setting: &'static Setting,
    /// The normalised value, such as `true` for `T`.
    pub text: String,
    pub origin: Origin,
}

/// A validation error in the settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The flag, variable or file line that caused the error.
    pub place: String,
    /// The error and its remedy.
    pub message: String,
}

/// All settings with their values.
#[derive(Clone, Debug)]
pub struct Settings {
    values: Vec<Value>,
    /// Warnings about ignored input.
    pub notices: Vec<String>,
    /// Validation errors. Invalid values are replaced by their defaults.
    pub problems: Vec<Problem>,
}

/// Gives each setting its validated value: from its environment variable, or else its flag, the file or its default, in
/// that order. Also collects the warnings and errors.
pub fn resolve(flags: &Words, variables: &Words, file: Option<&File>) -> Settings {
    let variables = &split_lose_leadership(variables);
    let mut settings = Settings { values: Vec::new(), notices: Vec::new(), problems: Vec::new() };
    for setting in table::all() {
        let given = settings
            .read_variable(setting, variables)
            .or_else(|| flag(setting, flags))
            .or_else(|| file.and_then(|file| file.value(setting)));
        let (text, origin) = given.unwrap_or_else(|| (setting.default.to_owned(), Origin::Default));

        let mut value = Value { setting, text, origin };
        match canonical(setting.kind, &value.text) {
            Ok(text) => value.text = text,
            Err(message) => {
                settings.problems.push(Problem { place: value.place(), message });
                value.text = setting.default.to_owned();
            }
        }
        settings.values.push(value);
    }

    settings.derive_dhcp_mode();
    settings.derive_from_installation();

    settings.notices.extend(obsolete_name_warnings(flags, variables));
    settings.notices.extend(mistyped(variables));
    settings.notices.extend(repeated_flags(flags));
    if let Some(file) = file {
        settings.notices.extend_from_slice(file.notices());
        settings.problems.extend_from_slice(file.problems());
    }
    settings
}

/// Returns the environment variables with a quirk of Go kube-vip's manifests repaired.
///
/// Those set `vip_loseleadership` twice, the second time to the timeout, and the container receives the last value or
/// both. This splits them into the switch and `vip_loseleadership_timeout_seconds`.
fn split_lose_leadership(variables: &Words) -> Words {
    const SWITCH: &str = "vip_loseleadership";

    let timeout = variables.iter().find(|(name, text)| {
        name == SWITCH && words::boolean(text).is_none() && text.parse::<u32>().is_ok()
    });
    let Some((_, seconds)) = timeout else { return variables.clone() };

    let mut others: Words = variables.iter().filter(|(name, _)| name != SWITCH).cloned().collect();
    others.push((SWITCH.to_owned(), "true".to_owned()));
    others.push(("vip_loseleadership_timeout_seconds".to_owned(), seconds.clone()));
    others
}

/// The first value with this name, like `getenv`.
fn find<'a>(words: &'a Words, name: &str) -> Option<&'a str> {
    words.iter().find(|(known, _)| known == name).map(|(_, text)| text.as_str())
}

/// All values with this name.
fn find_all<'a>(words: &'a Words, name: &str) -> Vec<&'a str> {
    words.iter().filter(|(known, _)| known == name).map(|(_, text)| text.as_str()).collect()
}

fn is_set(words: &Words, name: &str) -> bool {
    find(words, name).is_some_and(|text| !text.is_empty())
}

/// A setting's value from its flag, if that is given. The values of a list's flags are joined.
fn flag(setting: &Setting, flags: &Words) -> Option<(String, Origin)> {
    let name = setting.flag?;
    let texts = find_all(flags, name);
    let text = match setting.kind {
        Kind::List => texts.join(","),
        // The last occurrence wins, as in Go.
        _ => texts.last().copied()?.to_owned(),
    };

    if text.is_empty() && setting.empty == Empty::Unset {
        return None;
    }
    Some((text, Origin::Flag(name)))
}

/// Validates and normalises a value.
fn canonical(kind: Kind, text: &str) -> Result<String, String> {
    let text = text.trim();
    let shown = quote(text);

    match kind {
        Kind::Text => Ok(text.to_owned()),
        Kind::List => Ok(words::list(text).collect::<Vec<_>>().join(",")),
        Kind::Bool => match words::boolean(text) {
            Some(value) => Ok(value.to_string()),
            None => Err(format!("{shown} is invalid: expected true or false")),
        },
        Kind::Number(min, max) => match text.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            // The message omits bounds that are only those of the type.
            _ if min < 0 => Err(format!("{shown} is invalid: expected an integer")),
            _ if max >= i32::MAX.into() => {
                Err(format!("{shown} is invalid: expected an integer of at least {min}"))
            }
            _ => Err(format!("{shown} is invalid: expected an integer from {min} to {max}")),
        },
        Kind::Word(words) => match words.iter().find(|word| word.eq_ignore_ascii_case(text)) {
            Some(word) => Ok((*word).to_owned()),
            None => Err(format!("{shown} is invalid: expected one of {}", words.join(", "))),
        },
        Kind::Duration => match words::milliseconds(text) {
            Some(_) => Ok(text.to_owned()),
            None => Err(format!("{shown} is invalid: expected a duration, e.g. 300ms or 1.5s")),
        },
        Kind::Object if text.is_empty() => Ok(String::new()),
        Kind::Object => match serde_json::from_str::<BTreeMap<String, String>>(text) {
            Ok(_) => Ok(text.to_owned()),
            Err(error) => Err(format!(
                "{shown} is invalid: expected a JSON string map, like {{\"team\": \"network\"}}: {error}"
            )),
        },
    }
}

/// A warning for each obsolete flag or variable that is set.
fn obsolete_name_warnings(flags: &Words, variables: &Words) -> Vec<String> {
    let mut warnings = Vec::new();
    for old in OLD {
        match old.place {
            NameKind::Variable if is_set(variables, old.name) => {
                warnings.push(format!("{}: {}", old.name, old.why));
            }
            NameKind::Flag | NameKind::Switch if is_set(flags, old.name) => {
                warnings.push(format!("--{}: {}", old.name, old.why));
            }
            _ => {}
        }
    }
    warnings
}

/// A warning for each single-valued flag that is repeated with different values.
fn repeated_flags(flags: &Words) -> Vec<String> {
    table::all().filter_map(|setting| repeated_flag(setting, flags)).collect()
}

/// A warning if a flag that takes one value is given different ones.
fn repeated_flag(setting: &Setting, flags: &Words) -> Option<String> {
    if setting.kind == Kind::List {
        return None;
    }

    let name = setting.flag?;
    let texts = find_all(flags, name);
    let last = texts.last()?;
    if texts.iter().all(|text| text == last) {
        return None;
    }

    let shown: Vec<String> = texts
        .iter()
        .map(|text| if setting.secret { "***".to_owned() } else { quote(text) })
        .collect();
    Some(format!(
        "--{name}: given {} times ({}); using the last value",
        texts.len(),
        shown.join(", ")
    ))
}

/// A warning for each unknown variable with a kube-vip prefix.
fn mistyped(variables: &Words) -> Vec<String> {
    let old = OLD.iter().filter(|old| old.place == NameKind::Variable).map(|old| old.name);
    let all = table::all().flat_map(|setting| setting.variable.iter().chain(setting.also)).copied();
    let known: Vec<&str> = all.chain(old).collect();
    variables.iter().filter_map(|(name, _)| mistyped_variable(name, &known)).collect()
}

/// A warning if the environment variable `name` is not `known` but seems meant for kube-vip, with a suggestion if there
/// is a similar name.
fn mistyped_variable(name: &str, known: &[&str]) -> Option<String> {
    let has_our_prefix =
        ["vip_", "cp_", "svc_", "lb_", "bgp_"].iter().any(|prefix| name.starts_with(prefix));
    if known.contains(&name) || !has_our_prefix {
        return None;
    }

    let hint = match nearest(name, known) {
        Some(meant) => format!("did you mean {meant}?"),
        // Other software also uses prefixes such as `lb_`.
        None if !name.starts_with("vip_") => return None,
        None => "`kube-vip check --all` lists all settings".to_owned(),
    };
    Some(format!("{name}: unknown variable; {hint}"))
}

impl Settings {
    /// A setting's value from its environment variable or an alias of that. Some variables count only if another one,
    /// their `gate`, is set too; otherwise they are ignored with a notice.
    fn read_variable(&mut self, setting: &Setting, variables: &Words) -> Option<(String, Origin)> {
        let mut names = setting.variable.iter().chain(setting.also).copied();
        let (text, origin) = names.find_map(|name| {
            let text = find(variables, name)?;
            let has_value = !text.is_empty() || setting.empty == Empty::Counts;
            has_value.then(|| (text.to_owned(), Origin::Variable(name)))
        })?;

        if let Some(gate) = setting.gate
            && !is_set(variables, gate)
        {
            if text != setting.default {
                let name = setting.name;
                self.notices.push(format!("{name}: ignored unless {gate} is also set"));
            }
            return None;
        }
        Some((text, origin))
    }

    /// Defaults `dhcp_mode` to `dns_mode`.
    fn derive_dhcp_mode(&mut self) {
        let family = self.text("dns_mode").to_owned();
        if let Some(value) = self.values.iter_mut().find(|value| value.setting.name == "dhcp_mode")
            && value.origin == Origin::Default
            && family != "first"
        {
            value.text = family;
        }
    }

    /// Changes the defaults of some settings if `svc_installation` names this installation, so that several can share a
    /// cluster. The derived values take the origin of that name, and so count as set by the user.
    fn derive_from_installation(&mut self) {
        let name = self.value("svc_installation").clone();
        let installation = match Installation::new(&name.text) {
            Ok(installation) => installation,
            Err(error) => {
                let message = format!("{} is invalid: {error}", quote(&name.text));
                self.problems.push(Problem { place: name.place(), message });
                return;
            }
        };

        for (setting, text) in installation.defaults() {
            let value = self.values.iter_mut().find(|value| value.setting.name == setting);
            if let Some(value) = value
                && value.origin == Origin::Default
            {
                value.text = text;
                value.origin = name.origin.clone();
            }
        }
    }

    /// All values, in the order of the table.
    pub fn values(&self) -> &[Value] {
        &self.values
    }

    /// The value of a setting of the table.
    ///
    /// # Panics
    /// If there is no such setting; the name is always written in the code.
    pub fn value(&self, name: &str) -> &Value {
        let value = self.values.iter().find(|value| value.setting.name == name);
        value.unwrap_or_else(|| panic!("no setting {name}"))
    }

    pub fn text(&self, name: &str) -> &str {
        &self.value(name).text
    }

    /// Whether a boolean setting is true.
    pub fn is_on(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// A numeric setting, already checked against the table's bounds.
    pub fn number<T: TryFrom<i64> + Default>(&self, name: &str) -> T {
        let number = self.text(name).parse::<i64>().ok();
        number.and_then(|number| T::try_from(number).ok()).unwrap_or_default()
    }
}

impl Value {
    /// Whether the setting was explicitly set to a non-default value.
    pub fn is_changed(&self) -> bool {
        self.origin != Origin::Default && self.text != self.setting.default
    }

    /// The value's source, for display next to the setting's name.
    pub fn source(&self) -> String {
        match self.origin {
            Origin::Variable(name) if name == self.setting.name => "environment".to_owned(),
            Origin::Variable(name) => format!("environment ({name})"),
            _ => self.origin.to_string(),
        }
    }

    /// The flag, variable or file line to name in messages; the setting's name if it is unset.
    pub fn place(&self) -> String {
        match &self.origin {
            Origin::Default => self.setting.name.to_owned(),
            other => other.to_string(),
        }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(line) => f.write_str(line),
            Self::Flag(name) => write!(f, "--{name}"),
            Self::Variable(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.message)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_repeated_flag_shows_no_password() {
        for flag in ["peerPass", "bgppeers"] {
            let flags = ["hunter1", "hunter2"].map(|it| (flag.to_owned(), it.to_owned()));
            assert!(!super::repeated_flags(&flags.into()).concat().contains("hunter"));
        }
    }
}
