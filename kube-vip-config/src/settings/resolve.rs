//! Resolves each setting to one value.
//!
//! Precedence: environment variable, flag, file, default.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::bail;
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
/// that order. Also collects the warnings and errors. `flags` and `variables` are pairs of name and value.
pub fn resolve(flags: &Words, variables: &Words, file: Option<&File>) -> Settings {
    // Go kube-vip's manifests put a timeout into the boolean `vip_loseleadership`. Move it to its own variable.
    let variables = &repair_lose_leadership(variables);
    let mut settings = Settings { values: Vec::new(), notices: Vec::new(), problems: Vec::new() };

    for setting in table::all() {
        let given = settings
            .read_variable(setting, variables)
            .or_else(|| read_flag(setting, flags))
            .or_else(|| file.and_then(|file| file.value(setting)));
        let (text, origin) = given.unwrap_or_else(|| (setting.default.to_owned(), Origin::Default));
        settings.validate_and_add(Value { setting, text, origin });
    }

    // Some defaults depend on other settings: the DHCP mode, and a named installation's ports and object names.
    settings.derive_dhcp_mode();
    settings.derive_installation_defaults();

    settings.notices.extend(obsolete_name_warnings(flags, variables));
    settings.notices.extend(unknown_variable_warnings(variables));
    settings.notices.extend(repeated_flag_warnings(flags));
    if let Some(file) = file {
        settings.notices.extend_from_slice(file.notices());
        settings.problems.extend_from_slice(file.problems());
    }
    settings
}

/// Returns the environment `variables`, which are pairs of name and value, with a quirk of Go kube-vip's manifests
/// repaired.
///
/// Those set the boolean `vip_loseleadership` twice, the second time to a timeout in seconds. The container may receive
/// both entries or only the last. If any entry has such a number, the variable becomes `true`, and the number moves to
/// `vip_loseleadership_timeout_seconds`.
fn repair_lose_leadership(variables: &Words) -> Words {
    const SWITCH: &str = "vip_loseleadership";

    // `0` and `1` are booleans, not timeouts.
    let is_timeout = |text: &str| words::boolean(text).is_none() && text.parse::<u32>().is_ok();
    let misplaced = variables.iter().find(|(name, text)| name == SWITCH && is_timeout(text));
    let Some((_, seconds)) = misplaced else { return variables.clone() };

    let mut repaired: Words =
        variables.iter().filter(|(name, _)| name != SWITCH).cloned().collect();
    repaired.push((SWITCH.to_owned(), "true".to_owned()));
    repaired.push(("vip_loseleadership_timeout_seconds".to_owned(), seconds.clone()));
    repaired
}

/// The first value with this name, like `getenv`.
fn first_value<'a>(words: &'a Words, name: &str) -> Option<&'a str> {
    words.iter().find(|(known, _)| known == name).map(|(_, text)| text.as_str())
}

/// All values with this name.
fn all_values<'a>(words: &'a Words, name: &str) -> Vec<&'a str> {
    words.iter().filter(|(known, _)| known == name).map(|(_, text)| text.as_str()).collect()
}

fn is_set(words: &Words, name: &str) -> bool {
    first_value(words, name).is_some_and(|text| !text.is_empty())
}

/// Finds the first of a setting's environment variables that is set, and returns its name and value. `variables` is the
/// environment. An empty variable counts as unset, unless the setting allows an empty value.
fn find_variable<'a>(setting: &Setting, variables: &'a Words) -> Option<(&'static str, &'a str)> {
    let empty_counts_as_set = setting.empty == Empty::Counts;
    let aliases = setting.also;
    for &name in setting.variable.iter().chain(aliases) {
        if let Some(text) = first_value(variables, name)
            && (empty_counts_as_set || !text.is_empty())
        {
            return Some((name, text));
        }
    }
    None
}

/// A setting's value from its flag, if that is given. The flag of a list may be repeated, and its values are joined. An
/// empty value counts as unset, unless the setting allows it.
fn read_flag(setting: &Setting, flags: &Words) -> Option<(String, Origin)> {
    let name = setting.flag?;
    let texts = all_values(flags, name);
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

/// Validates the text of a setting of this `kind`, and returns it in its normal form, such as `true` for `T`. The error
/// is a message for the user.
fn normalise(kind: Kind, text: &str) -> anyhow::Result<String> {
    let text = text.trim();
    let shown = quote(text);

    match kind {
        Kind::Text => Ok(text.to_owned()),
        Kind::List => Ok(words::list(text).collect::<Vec<_>>().join(",")),
        Kind::Bool => match words::boolean(text) {
            Some(value) => Ok(value.to_string()),
            None => bail!("{shown} is invalid: expected true or false"),
        },
        Kind::Number(min, max) => match text.parse::<i64>() {
            Ok(number) if (min..=max).contains(&number) => Ok(number.to_string()),
            _ => bail!("{shown} is invalid: expected {}", describe_integer_range(min, max)),
        },
        Kind::Word(choices) => {
            match choices.iter().find(|choice| choice.eq_ignore_ascii_case(text)) {
                Some(choice) => Ok((*choice).to_owned()),
                None => bail!("{shown} is invalid: expected one of {}", choices.join(", ")),
            }
        }
        Kind::Duration => match words::milliseconds(text) {
            Some(_) => Ok(text.to_owned()),
            None => bail!("{shown} is invalid: expected a duration, e.g. 300ms or 1.5s"),
        },
        Kind::Object if text.is_empty() => Ok(String::new()),
        Kind::Object => match serde_json::from_str::<BTreeMap<String, String>>(text) {
            Ok(_) => Ok(text.to_owned()),
            Err(error) => bail!(
                "{shown} is invalid: expected a JSON string map, like {{\"team\": \"network\"}}: {error}"
            ),
        },
    }
}

/// Describes the integers from `min` to `max` for an error message. A negative minimum, or a maximum of `i32::MAX` or
/// more, is only the limit of an integer type, and is not mentioned.
fn describe_integer_range(min: i64, max: i64) -> String {
    if min < 0 {
        "an integer".to_owned()
    } else if max >= i64::from(i32::MAX) {
        format!("an integer of at least {min}")
    } else {
        format!("an integer from {min} to {max}")
    }
}

/// A warning for each obsolete flag or variable that is set.
fn obsolete_name_warnings(flags: &Words, variables: &Words) -> Vec<String> {
    let mut warnings = Vec::new();
    for obsolete in OLD {
        match obsolete.place {
            NameKind::Variable if is_set(variables, obsolete.name) => {
                warnings.push(format!("{}: {}", obsolete.name, obsolete.why));
            }
            NameKind::Flag | NameKind::Switch if is_set(flags, obsolete.name) => {
                warnings.push(format!("--{}: {}", obsolete.name, obsolete.why));
            }
            _ => {}
        }
    }
    warnings
}

/// A warning for each single-valued flag that is repeated with different values.
fn repeated_flag_warnings(flags: &Words) -> Vec<String> {
    table::all().filter_map(|setting| repeated_flag_warning(setting, flags)).collect()
}

/// A warning if a flag that takes one value is given several different ones. Secret values are masked.
fn repeated_flag_warning(setting: &Setting, flags: &Words) -> Option<String> {
    if setting.kind == Kind::List {
        return None;
    }

    let name = setting.flag?;
    let texts = all_values(flags, name);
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

/// A warning for each unknown environment variable that seems meant for kube-vip.
fn unknown_variable_warnings(variables: &Words) -> Vec<String> {
    let mut known_names: Vec<&str> = Vec::new();
    for setting in table::all() {
        known_names.extend(setting.variable);
        let aliases = setting.also;
        known_names.extend_from_slice(aliases);
    }

    // Obsolete settings get a warning of their own. Each was a variable, a flag or a key in the file.
    for obsolete in OLD {
        if obsolete.place == NameKind::Variable {
            known_names.push(obsolete.name);
        }
    }

    variables.iter().filter_map(|(name, _)| unknown_variable_warning(name, &known_names)).collect()
}

/// A warning if the environment variable `name` is not `known` but seems meant for kube-vip, with a suggestion if there
/// is a similar name.
fn unknown_variable_warning(name: &str, known: &[&str]) -> Option<String> {
    let has_our_prefix =
        ["vip_", "cp_", "svc_", "lb_", "bgp_"].iter().any(|prefix| name.starts_with(prefix));
    if known.contains(&name) || !has_our_prefix {
        return None;
    }

    let hint = match nearest(name, known) {
        Some(meant) => format!("did you mean {meant}?"),
        // Other software also uses prefixes such as `lb_`, so without a similar name only `vip_` gets a warning.
        None if !name.starts_with("vip_") => return None,
        None => "`kube-vip check --all` lists all settings".to_owned(),
    };
    Some(format!("{name}: unknown variable; {hint}"))
}

impl Settings {
    /// A setting's value from its environment variable. Some variables count only if another one, their `gate`, is set
    /// too. Without the gate such a variable is ignored, and a warning is recorded unless it has the default value.
    fn read_variable(&mut self, setting: &Setting, variables: &Words) -> Option<(String, Origin)> {
        let (name, text) = find_variable(setting, variables)?;

        if let Some(gate) = setting.gate
            && !is_set(variables, gate)
        {
            if text != setting.default {
                self.notices.push(format!("{}: ignored unless {gate} is also set", setting.name));
            }
            return None;
        }
        Some((text.to_owned(), Origin::Variable(name)))
    }

    /// Adds a setting's value in its normal form. An invalid value is recorded as an error, and replaced by the
    /// default.
    fn validate_and_add(&mut self, mut value: Value) {
        match normalise(value.setting.kind, &value.text) {
            Ok(text) => value.text = text,
            Err(error) => {
                self.problems.push(Problem { place: value.place(), message: error.to_string() });
                value.text = value.setting.default.to_owned();
            }
        }
        self.values.push(value);
    }

    /// A setting's value, if the user has not set it.
    fn unset_value_mut(&mut self, name: &str) -> Option<&mut Value> {
        let value = self.values.iter_mut().find(|value| value.setting.name == name)?;
        (value.origin == Origin::Default).then_some(value)
    }

    /// If `dhcp_mode` is unset, gives it the IP families of `dns_mode`. The DNS mode `first` names no family, and so
    /// changes nothing.
    fn derive_dhcp_mode(&mut self) {
        let dns_mode = self.text("dns_mode").to_owned();
        if dns_mode != "first"
            && let Some(dhcp_mode) = self.unset_value_mut("dhcp_mode")
        {
            dhcp_mode.text = dns_mode;
        }
    }

    /// If `svc_installation` gives this installation a name, derives the unset ports and object names from it, so that
    /// several installations can share a cluster. An invalid name is recorded as an error.
    fn derive_installation_defaults(&mut self) {
        let installation_name = self.value("svc_installation").clone();
        let installation = match Installation::new(&installation_name.text) {
            Ok(installation) => installation,
            Err(error) => {
                let message = format!("{} is invalid: {error}", quote(&installation_name.text));
                self.problems.push(Problem { place: installation_name.place(), message });
                return;
            }
        };

        for (setting_name, derived_text) in installation.defaults() {
            if let Some(value) = self.unset_value_mut(setting_name) {
                value.text = derived_text;
                // With the origin of the name, the derived value counts as set by the user.
                value.origin = installation_name.origin.clone();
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
            assert!(!super::repeated_flag_warnings(&flags.into()).concat().contains("hunter"));
        }
    }
}
