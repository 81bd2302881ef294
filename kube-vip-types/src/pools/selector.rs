//! Label selectors, from the syntax of `kubectl --selector` or from API objects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::{Deserialize, Serialize};

use super::quote;

pub type Labels = BTreeMap<String, String>;

/// Tenants write selectors too, and each is matched against every Node.
const MAX_BYTES: usize = 1024;

/// Alternatives, each a conjunction of terms. Without any, everything matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub struct Selector(Vec<Vec<Term>>);

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Term {
    key: String,
    /// Empty matches any value.
    values: BTreeSet<String>,
    negated: bool,
}

impl Selector {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn matches(&self, labels: &Labels) -> bool {
        let is_met = |Term { key, values, negated }: &Term| {
            labels.get(key).is_some_and(|it| values.is_empty() || values.contains(it)) != *negated
        };
        self.is_empty() || self.0.iter().any(|terms| terms.iter().all(is_met))
    }

    /// Matches what any of `all` matches.
    pub fn union<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let all: Option<Vec<_>> =
            all.into_iter().map(|it| (!it.is_empty()).then(|| it.0.clone())).collect();
        Self(all.unwrap_or_default().concat())
    }

    /// Matches what both match.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        if self == other {
            return self.clone();
        }
        if self.is_empty() || other.is_empty() {
            return Self([&self.0[..], &other.0].concat());
        }
        Self(self.0.iter().flat_map(|a| other.0.iter().map(|b| [&a[..], b].concat())).collect())
    }

    pub fn from_api(field: &str, all: Vec<LabelSelector>) -> Result<Self, String> {
        let terms = |selector: LabelSelector| {
            let equal = selector.match_labels.into_iter().flatten();
            let equal =
                equal.map(|(key, it)| Ok(Term { key, values: [it].into(), negated: false }));
            let expressions = selector.match_expressions.into_iter().flatten().map(|it| {
                let values: BTreeSet<_> = it.values.into_iter().flatten().collect();
                match (it.operator.as_str(), values.is_empty()) {
                    ("In", false) | ("Exists", true) => Ok(false),
                    ("NotIn", false) | ("DoesNotExist", true) => Ok(true),
                    (operator, _) => Err(format!(
                        "{field}: invalid use of {}: expected In or NotIn with values, or Exists or \
                         DoesNotExist without",
                        quote(operator)
                    )),
                }
                .map(|negated| Term { key: it.key, values, negated })
            });
            equal.chain(expressions).collect()
        };
        all.into_iter().map(terms).collect::<Result<_, _>>().map(Self)
    }
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > MAX_BYTES {
            return Err(format!("the label selector is longer than {MAX_BYTES} bytes"));
        }
        let mut is_in_list = false;
        let words = text.split(|c| {
            is_in_list = c == '(' || is_in_list && c != ')';
            c == ',' && !is_in_list
        });
        let terms = words.map(str::trim).filter(|word| !word.is_empty()).map(|word| {
            Term::parse(word).ok_or_else(|| {
                format!(
                    "invalid label selector {}: expected key, !key, key=value, key!=value or key in (a,b)",
                    quote(word)
                )
            })
        });
        let terms: Vec<Term> = terms.collect::<Result<_, _>>()?;
        Ok(Self(Vec::from_iter((!terms.is_empty()).then_some(terms))))
    }
}

impl Term {
    fn parse(word: &str) -> Option<Self> {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        let absent = word.strip_prefix('!').map(str::trim_start);
        let word = absent.unwrap_or(word);
        let (key, rest) = word.split_at(word.find(|c| !is_plain(c)).unwrap_or(word.len()));
        let after = |operator| rest.trim().strip_prefix(operator).map(str::trim);
        let list = |operator| after(operator)?.strip_prefix('(')?.strip_suffix(')');
        let (values, negated) = if rest.is_empty() {
            (None, absent.is_some())
        } else if absent.is_some() {
            return None;
        } else if let Some(values) = after("!=").or_else(|| list("notin")) {
            (Some(values), true)
        } else {
            (Some(after("==").or_else(|| after("=")).or_else(|| list("in"))?), false)
        };
        let values: BTreeSet<String> =
            values.into_iter().flat_map(|it| it.split(',')).map(|it| it.trim().into()).collect();
        let is_valid = !key.is_empty() && values.iter().all(|it| it.chars().all(is_plain));
        is_valid.then(|| Self { key: key.to_owned(), values, negated })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let term = |Term { key, values, negated }: &Term| {
            let (sign, word) = if *negated { ("!", "notin") } else { ("", "in") };
            match &Vec::from_iter(values.iter().map(String::as_str))[..] {
                [] => format!("{sign}{key}"),
                [value] => format!("{key}{sign}={value}"),
                values => format!("{key} {word} ({})", values.join(",")),
            }
        };
        let alternatives = self.0.iter().map(|it| Vec::from_iter(it.iter().map(term)).join(","));
        f.write_str(&Vec::from_iter(alternatives).join(" or "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_syntax_matches_kubectl() {
        let labels = [("zone", "a"), ("x.io/edge", "")].map(|(k, v)| (k.into(), v.into())).into();
        for (text, expected) in [
            (" ", true),
            ("zone = a, x.io/edge", true),
            ("zone==b", false),
            ("x.io/edge=", true),
            ("zone!=a", false),
            ("rack!=1,! rack", true),
            ("zone in (b, a),rack notin (1,2)", true),
            ("zone notin(a)", false),
        ] {
            let selector: Selector = text.parse().unwrap();
            assert_eq!(selector.matches(&labels), expected, "{text}");
            assert_eq!(selector.to_string().parse(), Ok(selector));
        }
        for text in ["zone: a", "=a", "!zone=a", "zone in (a", "zone=a b", &"a".repeat(1025)] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }
}
