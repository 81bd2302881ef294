//! Label selectors, from the syntax of `kubectl --selector` or from API objects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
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
        self.is_empty() || self.0.iter().any(|terms| terms.iter().all(|term| term.matches(labels)))
    }

    /// A selector that matches whatever any of `all` matches.
    pub fn union<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut alternatives = Vec::new();
        for selector in all {
            // An empty selector matches everything, and so does the union.
            if selector.is_empty() {
                return Self::default();
            }
            alternatives.extend_from_slice(&selector.0);
        }
        Self(alternatives)
    }

    /// A selector that matches what both match. A selector is a list of alternatives, so the result has one for each
    /// pair of theirs.
    #[must_use]
    pub fn and(&self, other: &Self) -> Self {
        if self == other {
            return self.clone();
        }
        // An empty selector matches everything.
        if self.is_empty() {
            return other.clone();
        }
        if other.is_empty() {
            return self.clone();
        }

        let mut alternatives = Vec::new();
        for ours in &self.0 {
            for theirs in &other.0 {
                alternatives.push([&ours[..], theirs].concat());
            }
        }
        Self(alternatives)
    }

    /// Converts Kubernetes label selectors to one that matches whatever any of them matches. `field` names them in
    /// errors.
    pub fn from_api(field: &str, all: Vec<LabelSelector>) -> Result<Self, String> {
        let mut alternatives = Vec::new();
        for selector in all {
            let mut terms = Vec::new();
            for (key, value) in selector.match_labels.unwrap_or_default() {
                terms.push(Term { key, values: [value].into(), negated: false });
            }
            for expression in selector.match_expressions.unwrap_or_default() {
                terms.push(Term::from_api(field, expression)?);
            }
            alternatives.push(terms);
        }
        Ok(Self(alternatives))
    }
}

impl FromStr for Selector {
    type Err = String;

    /// Parses the syntax of `kubectl --selector`: comma-separated terms that must all match. Empty text gives the
    /// selector that matches everything.
    fn from_str(text: &str) -> Result<Self, String> {
        if text.len() > MAX_BYTES {
            return Err(format!("the label selector is longer than {MAX_BYTES} bytes"));
        }

        let mut terms = Vec::new();
        for word in split_terms(text) {
            let Some(term) = Term::parse(word) else {
                return Err(format!(
                    "invalid label selector {}: expected key, !key, key=value, key!=value or key in (a,b)",
                    quote(word)
                ));
            };
            terms.push(term);
        }

        if terms.is_empty() { Ok(Self::default()) } else { Ok(Self(vec![terms])) }
    }
}

/// Splits a label selector at its commas, except those inside the parentheses of `in (a,b)`. Skips empty terms.
fn split_terms(text: &str) -> impl Iterator<Item = &str> {
    let mut is_in_parentheses = false;
    let terms = text.split(move |c| {
        match c {
            '(' => is_in_parentheses = true,
            ')' => is_in_parentheses = false,
            _ => {}
        }
        c == ',' && !is_in_parentheses
    });
    terms.map(str::trim).filter(|term| !term.is_empty())
}

impl Term {
    /// Converts one of a Kubernetes selector's `matchExpressions`. A term without values only tests whether the label
    /// exists. `field` names the selector in errors.
    fn from_api(field: &str, expression: LabelSelectorRequirement) -> Result<Self, String> {
        let values: BTreeSet<_> = expression.values.into_iter().flatten().collect();
        let has_values = !values.is_empty();
        let negated = match expression.operator.as_str() {
            "In" if has_values => false,
            "NotIn" if has_values => true,
            "Exists" if !has_values => false,
            "DoesNotExist" if !has_values => true,
            operator => {
                return Err(format!(
                    "{field}: invalid use of {}: expected In or NotIn with values, or Exists or \
                     DoesNotExist without",
                    quote(operator)
                ));
            }
        };
        Ok(Self { key: expression.key, values, negated })
    }

    /// Parses one term of a label selector: `key`, `!key`, or a key with a comparison, such as `key!=a` or
    /// `key in (a,b)`. Returns `None` if it is invalid.
    fn parse(word: &str) -> Option<Self> {
        let (has_negation_prefix, word) = match word.strip_prefix('!') {
            Some(rest) => (true, rest.trim_start()),
            None => (false, word),
        };
        let key_length = word.find(|c| !is_label_character(c)).unwrap_or(word.len());
        let (key, comparison) = word.split_at(key_length);
        if key.is_empty() {
            return None;
        }

        // A term without values only tests whether the label exists. Only such a term may start with `!`.
        let key = key.to_owned();
        if comparison.is_empty() {
            return Some(Self { key, values: BTreeSet::new(), negated: has_negation_prefix });
        }
        if has_negation_prefix {
            return None;
        }

        let (list, negated) = parse_comparison(comparison.trim())?;
        let values: BTreeSet<String> = list.split(',').map(|value| value.trim().into()).collect();
        let is_valid = values.iter().all(|value| value.chars().all(is_label_character));
        is_valid.then_some(Self { key, values, negated })
    }

    /// Whether the labels satisfy this term. A term without values only tests whether its key exists.
    fn matches(&self, labels: &Labels) -> bool {
        let has_value = labels
            .get(&self.key)
            .is_some_and(|value| self.values.is_empty() || self.values.contains(value));
        has_value != self.negated
    }
}

fn is_label_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_./".contains(c)
}

/// Parses what follows a label's key, such as `!=a` or `in (a,b)`. Returns the comma-separated values, and whether the
/// operator negates.
fn parse_comparison(text: &str) -> Option<(&str, bool)> {
    for (operator, negated) in [("!=", true), ("==", false), ("=", false)] {
        if let Some(values) = text.strip_prefix(operator) {
            return Some((values, negated));
        }
    }

    for (operator, negated) in [("notin", true), ("in", false)] {
        if let Some(list) = text.strip_prefix(operator) {
            let values = list.trim().strip_prefix('(')?.strip_suffix(')')?;
            return Some((values, negated));
        }
    }
    None
}

/// Writes a term in Kubernetes' selector syntax, such as `!key`, `key=value` or `key in (a,b)`.
fn format_term(Term { key, values, negated }: &Term) -> String {
    let (sign, operator) = if *negated { ("!", "notin") } else { ("", "in") };
    let values: Vec<&str> = values.iter().map(String::as_str).collect();
    match values[..] {
        [] => format!("{sign}{key}"),
        [value] => format!("{key}{sign}={value}"),
        _ => format!("{key} {operator} ({})", values.join(",")),
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut alternatives = Vec::new();
        for terms in &self.0 {
            let terms: Vec<String> = terms.iter().map(format_term).collect();
            alternatives.push(terms.join(","));
        }
        f.write_str(&alternatives.join(" or "))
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
