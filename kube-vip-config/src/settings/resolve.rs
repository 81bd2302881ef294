//! From what is said in several places to one value for each setting.
//!
//! A variable counts more than a flag, a flag more than the file, the file more than the default.

use std::collections::BTreeMap;
use std::fmt;

use super::file::File;
use super::setting::{Empty, Kind, Setting};
use super::table::{self, NameKind, OLD};
use crate::text::{nearest, quote, words};

/// Names with their texts, in the order in which they were written. Flags are without dashes.
pub type Words = Vec<(String, String)>;

/// Who says a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Nobody.
    Default,
    /// A line of the configuration file.
    File(String),
    /// A flag.
    Flag(&'static str),
    /// A variable.
    Variable(&'static str),
}

/// The value of a setting.
#[derive(Clone, Debug)]
pub struct Value {
    /// The setting.
    pub setting: &'static Setting,
    /// What holds, in one way of writing: `true` for `T`.
    pub text: String,
    /// Who says so.
    pub origin: Origin,
}

/// Something that is wrong, and the way out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Where it is said: a flag, a variable, a line of the file.
    pub place: String,
    /// What is wrong with which value, and what to do.
    pub message: String,
}

/// All settings with their values.
#[derive(Clone, Debug)]
pub struct Settings {
    values: Vec<Value>,
    /// One line for each word that does nothing.
    pub notices: Vec<String>,
    /// Everything that is wrong. A value that is wrong is replaced by the default.
    pub problems: Vec<Problem>,
}

/// Gives each setting its value.
pub fn resolve(flags: &Words, variables: &Words, file: Option<&File>) -> Settings {
    let variables = &without_repeated_names(variables);
    let mut settings = Settings { values: Vec::new(), notices: Vec::new(), problems: Vec::new() };
    for setting in table::all() {
        let said = settings
            .variable(setting, variables)
            .or_else(|| flag(setting, flags))
            .or_else(|| file.and_then(|file| file.value(setting)));
        let (text, origin) = said.unwrap_or_else(|| (setting.default.to_owned(), Origin::Default));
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
    settings.notices.extend(old_names(flags, variables));
    settings.notices.extend(mistyped(variables));
    settings.notices.extend(said_twice(flags));
    if let Some(file) = file {
        settings.notices.extend_from_slice(file.notices());
        settings.problems.extend_from_slice(file.problems());
    }
    settings
}

/// Manifests of the Go program have `vip_loseleadership` twice: the second one is the number of
/// seconds. What a container gets is the last of them, or both.
fn without_repeated_names(variables: &Words) -> Words {
    const SWITCH: &str = "vip_loseleadership";
    let seconds = |(name, text): &&(String, String)| {
        name == SWITCH && words::boolean(text).is_none() && text.parse::<u32>().is_ok()
    };
    let Some((_, seconds)) = variables.iter().find(seconds) else { return variables.clone() };
    let mut others: Words = variables.iter().filter(|(name, _)| name != SWITCH).cloned().collect();
    others.push((SWITCH.to_owned(), "true".to_owned()));
    others.push(("vip_loseleadership_timeout_seconds".to_owned(), seconds.clone()));
    others
}

/// The first that has this name, as `getenv` finds it.
fn find<'a>(words: &'a Words, name: &str) -> Option<&'a str> {
    words.iter().find(|(known, _)| known == name).map(|(_, text)| text.as_str())
}

fn flag(setting: &Setting, flags: &Words) -> Option<(String, Origin)> {
    let name = setting.flag?;
    let mut said = flags.iter().filter(|(known, _)| known == name).map(|(_, text)| text.as_str());
    let text = match setting.kind {
        Kind::List => Some(said.collect::<Vec<_>>().join(",")),
        // The last one counts, as in Go.
        _ => said.next_back().map(ToOwned::to_owned),
    };
    let text = text.filter(|text| !text.is_empty() || setting.empty != Empty::Unset)?;
    Some((text, Origin::Flag(name)))
}

/// The text in the one way in which it is shown and read on, or what is wrong with it.
fn canonical(kind: Kind, text: &str) -> Result<String, String> {
    let text = text.trim();
    let shown = quote(text);
    match kind {
        Kind::Text => Ok(text.to_owned()),
        Kind::List => Ok(words::list(text).collect::<Vec<_>>().join(",")),
        Kind::Bool => match words::boolean(text) {
            Some(value) => Ok(value.to_string()),
            None => Err(format!("{shown} is not true or false")),
        },
        Kind::Number(least, most) => match text.parse::<i64>() {
            Ok(number) if (least..=most).contains(&number) => Ok(number.to_string()),
            _ if least < 0 => Err(format!("{shown} is not a whole number")),
            _ if most >= i32::MAX.into() => {
                Err(format!("{shown} is not a whole number from {least} up"))
            }
            _ => Err(format!("{shown} is not a whole number from {least} to {most}")),
        },
        Kind::Word(words) => match words.iter().find(|word| word.eq_ignore_ascii_case(text)) {
            Some(word) => Ok((*word).to_owned()),
            None => Err(format!("{shown} is none of {}", words.join(", "))),
        },
        Kind::Duration => match words::milliseconds(text) {
            Some(_) => Ok(text.to_owned()),
            None => Err(format!("{shown} is not a time; write one like 300ms or 1.5s")),
        },
        Kind::Object if text.is_empty() => Ok(String::new()),
        Kind::Object => match serde_json::from_str::<BTreeMap<String, String>>(text) {
            Ok(_) => Ok(text.to_owned()),
            Err(error) => Err(format!(
                "{shown} is not a JSON object of texts, like {{\"team\": \"network\"}}: {error}"
            )),
        },
    }
}

/// A line for each name of the past.
fn old_names(flags: &Words, variables: &Words) -> Vec<String> {
    let said = |words: &Words, name| find(words, name).is_some_and(|text| !text.is_empty());
    let line = |old: &table::Old| match old.place {
        NameKind::Variable if said(variables, old.name) => {
            Some(format!("{}: {}", old.name, old.why))
        }
        NameKind::Flag | NameKind::Switch if said(flags, old.name) => {
            Some(format!("--{}: {}", old.name, old.why))
        }
        _ => None,
    };
    OLD.iter().filter_map(line).collect()
}

/// A line for each flag that says two things and can only mean one.
fn said_twice(flags: &Words) -> Vec<String> {
    let line = |setting: &Setting| {
        let name = setting.flag.filter(|_| setting.kind != Kind::List)?;
        let said = flags.iter().filter(|(known, _)| known == name).map(|(_, text)| text.as_str());
        let said: Vec<&str> = said.collect();
        let last = said.last()?;
        let all = || said.iter().map(|text| quote(text)).collect::<Vec<_>>().join(", ");
        let differs = said.iter().any(|text| text != last);
        differs.then(|| {
            format!("--{name}: is there {} times ({}); the last one counts", said.len(), all())
        })
    };
    table::all().filter_map(line).collect()
}

/// A line for each variable that looks like one of ours and is none.
fn mistyped(variables: &Words) -> Vec<String> {
    let old = OLD.iter().filter(|old| old.place == NameKind::Variable).map(|old| old.name);
    let all = table::all().flat_map(|it| it.variable.iter().chain(it.also)).copied();
    let known: Vec<&str> = all.chain(old).collect();
    let ours =
        |name: &str| ["vip_", "cp_", "svc_", "lb_", "bgp_"].iter().any(|it| name.starts_with(it));
    let line = |(name, _): &(String, String)| {
        if known.contains(&name.as_str()) || !ours(name) {
            return None;
        }
        let hint = match nearest(name, &known) {
            Some(meant) => format!("did you mean {meant}?"),
            // Others have load balancers too.
            None if !name.starts_with("vip_") => return None,
            None => "`kube-vip check --all` lists those there are".to_owned(),
        };
        Some(format!("{name}: there is no such variable; {hint}"))
    };
    variables.iter().filter_map(line).collect()
}

impl Settings {
    fn variable(&mut self, setting: &Setting, variables: &Words) -> Option<(String, Origin)> {
        let names = setting.variable.iter().chain(setting.also);
        let said = |name: &&'static str| {
            let text = find(variables, name)?;
            let counts = !text.is_empty() || setting.empty == Empty::Counts;
            counts.then(|| (text.to_owned(), Origin::Variable(name)))
        };
        let found = names.into_iter().find_map(said)?;
        if let Some(gate) = setting.gate
            && find(variables, gate).is_none_or(str::is_empty)
        {
            if found.0 != setting.default {
                let name = setting.name;
                self.notices.push(format!("{name}: is read only where {gate} is set too"));
            }
            return None;
        }
        Some(found)
    }

    /// Without a word about it, DHCP is for the family that names are looked up in.
    fn derive_dhcp_mode(&mut self) {
        let family = self.text("dns_mode").to_owned();
        if let Some(value) = self.values.iter_mut().find(|it| it.setting.name == "dhcp_mode")
            && value.origin == Origin::Default
            && family != "first"
        {
            value.text = family;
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

    /// Its text.
    pub fn text(&self, name: &str) -> &str {
        &self.value(name).text
    }

    /// Whether a switch is on.
    pub fn is_on(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// A number. Bounds of the table hold.
    pub fn number<T: TryFrom<i64> + Default>(&self, name: &str) -> T {
        let number = self.text(name).parse::<i64>().ok();
        number.and_then(|number| T::try_from(number).ok()).unwrap_or_default()
    }
}

impl Value {
    /// Whether somebody says something else than what would hold anyway.
    pub fn is_changed(&self) -> bool {
        self.origin != Origin::Default && self.text != self.setting.default
    }

    /// Who says it, for people who know its name.
    pub fn source(&self) -> String {
        match self.origin {
            Origin::Variable(name) if name == self.setting.name => "environment".to_owned(),
            Origin::Variable(name) => format!("environment ({name})"),
            _ => self.origin.to_string(),
        }
    }

    /// Where it is said, for messages; where nobody does, its name.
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
