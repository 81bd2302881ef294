//! A Service's `kube-vip.io/` annotations.

use serde::{Deserialize, Deserializer, Serialize};

use super::settings::{Kind, NAMES, TABLE};

/// Parses a boolean like Go's `strconv.ParseBool`.
pub fn boolean(text: &str) -> Option<bool> {
    match text.trim() {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// A Service's recognized annotations. A `Vec` saves memory, since most Services have only one or two.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Annotations(Vec<(&'static str, Box<str>)>);

/// Facts that the agent keeps with the annotations, because a new field of a Service would break struct literals.
/// No key of a real annotation can contain a space.
const INTERNAL: [&str; 4] = [
    Annotations::STATUS_MANAGER,
    Annotations::LEFT_REASON,
    Annotations::LEFT_MESSAGE,
    Annotations::PROXY_FEATURE,
];

fn recognize(name: &str) -> Option<&'static str> {
    NAMES.iter().chain(&INTERNAL).copied().find(|known| *known == name)
}

impl Annotations {
    /// The field manager of the load balancer status, unless that is `kube-vip`.
    pub const STATUS_MANAGER: &str = "status manager";

    /// The condition of a Service that is left to another load balancer.
    pub const LEFT_REASON: &str = "left reason";
    pub const LEFT_MESSAGE: &str = "left message";

    /// The key of an annotation that only the service proxy implements.
    pub const PROXY_FEATURE: &str = "proxy feature";

    /// The value of the annotation `name`, given without its prefix.
    pub fn get(&self, name: &str) -> Option<&str> {
        debug_assert!(recognize(name).is_some(), "{name} is not a recognized annotation");
        self.0.iter().find(|(known, _)| *known == name).map(|(_, text)| &**text)
    }

    /// Whether a boolean annotation is true.
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name).and_then(boolean).unwrap_or(false)
    }

    /// The names and values of boolean annotations that are neither true nor false.
    pub fn invalid_switches(&self) -> impl Iterator<Item = (&str, &str)> {
        let all = self.0.iter().map(|(name, text)| (*name, &**text));
        all.filter(|(name, text)| TABLE.contains(&(name, Kind::Switch)) && boolean(text).is_none())
    }

    /// All recognized names, without the prefix.
    pub const NAMES: &[&str] = &NAMES;
}

impl<const N: usize> From<[(&str, &str); N]> for Annotations {
    fn from(all: [(&str, &str); N]) -> Self {
        all.into_iter().collect()
    }
}

/// A new value replaces an earlier one of the same name.
impl<'a> Extend<(&'a str, &'a str)> for Annotations {
    /// Adds the annotations that kube-vip knows, replacing earlier values, and ignores all others.
    fn extend<I: IntoIterator<Item = (&'a str, &'a str)>>(&mut self, more: I) {
        for (name, text) in more {
            let Some(name) = recognize(name) else { continue };
            self.0.retain(|(known, _)| *known != name);
            self.0.push((name, text.into()));
        }
        self.0.shrink_to_fit();
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Annotations {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(all: I) -> Self {
        let mut annotations = Self::default();
        annotations.extend(all);
        annotations
    }
}

impl<'de> Deserialize<'de> for Annotations {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let all = Vec::<(String, String)>::deserialize(input)?;
        Ok(all.iter().map(|(name, text)| (name.as_str(), text.as_str())).collect())
    }
}
