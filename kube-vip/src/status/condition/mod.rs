//! The one description of what is wrong. `status`, `doctor`, `/readyz`, metrics and the status page are views of it.
//!
//! Code decides by a condition's [`Code`], never by its text.

mod codes;
mod ranking;
#[cfg(test)]
mod tests;

use std::fmt::Display;

use kube_vip_kubernetes::pools::policy::ObjectProblem;
use serde::{Deserialize, Deserializer, Serialize};

pub(crate) use self::codes::Code;
use super::columns::Style;
use super::finding::{Finding, Severity, Topic};
use crate::text::words::printable;

/// The subject of a condition that concerns the reporting host as a whole.
pub(crate) const HOST: &str = "host";

/// Its JSON has all fields of a [`Finding`], and can be read from one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Condition {
    pub(crate) severity: Severity,
    #[serde(rename = "check")]
    pub(crate) topic: Topic,
    /// What was observed. It names the subject.
    #[serde(rename = "evidence")]
    pub(crate) message: String,
    /// The command or change that ends the condition, or else narrows it down.
    #[serde(rename = "fix")]
    pub(crate) remedy: String,
    #[serde(default = "Code::unknown")]
    pub(crate) code: Code,
    /// A Service, address, backend, interface or peer, or [`HOST`].
    #[serde(default)]
    pub(crate) subject: String,
    #[serde(default)]
    pub(crate) effect: Effect,
}

/// What a condition means for the clients of its subject, the worst first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Effect {
    Fail,
    #[default]
    MayFail,
    /// They are served by a fallback, or with less redundancy.
    Degraded,
    None,
}

impl Effect {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Fail => "fail",
            Self::MayFail => "may-fail",
            Self::Degraded => "degraded",
            Self::None => "none",
        }
    }
}

impl Code {
    fn unknown() -> Self {
        Self::Unknown
    }

    pub(crate) fn remedy(self) -> &'static str {
        self.definition().remedy
    }

    /// A condition with this code's general remedy.
    pub(crate) fn about(self, subject: impl Display, message: impl Into<String>) -> Condition {
        self.condition(subject, message, self.remedy())
    }

    /// Builds a condition of this kind about `subject`. Its topic, severity and effect on clients are the defaults for
    /// the code.
    pub(crate) fn condition(
        self,
        subject: impl Display,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Condition {
        let definition = self.definition();
        Condition {
            code: self,
            subject: subject.to_string(),
            topic: definition.topic,
            severity: definition.severity,
            effect: definition.effect,
            message: message.into(),
            remedy: remedy.into(),
        }
    }
}

/// A newer agent may have further codes.
impl<'de> Deserialize<'de> for Code {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from_name(&String::deserialize(deserializer)?))
    }
}

impl Condition {
    /// Changes the condition's severity, and adjusts its effect on clients to match: an error makes them fail, a
    /// warning means at worst that they may fail, and a note has no effect. The same severity changes nothing.
    pub(crate) fn with_severity(self, severity: Severity) -> Self {
        if severity == self.severity {
            return self;
        }

        let effect = match severity {
            Severity::Error => Effect::Fail,
            // Effects are ordered from the worst to the mildest, so `max` picks the milder one.
            Severity::Warning => self.effect.max(Effect::MayFail),
            Severity::Note => Effect::None,
        };
        Self { severity, effect, ..self }
    }

    /// Makes it an error or a warning.
    pub(crate) fn error_if(self, is_error: bool) -> Self {
        self.with_severity(if is_error { Severity::Error } else { Severity::Warning })
    }

    /// Sets the topic under which this condition is listed, which is that of the check that has found it.
    pub(crate) fn under(self, topic: Topic) -> Self {
        Self { topic, ..self }
    }

    /// One line for logs and events.
    pub(crate) fn summary(&self) -> String {
        format!("{}; {}", self.message, self.remedy)
    }

    /// Appends the remedy to the message, for views that show only the message.
    pub(crate) fn summarised(self) -> Self {
        Self { message: self.summary(), ..self }
    }

    /// Formats the condition for the terminal: a line with its severity, topic, message and code, and one with the
    /// remedy.
    pub(crate) fn render(&self, style: Style) -> String {
        // Serializing the topic gives its kebab-case name, the same as in the JSON output.
        let topic_json = serde_json::json!(self.topic);
        let topic_name = topic_json.as_str().unwrap_or_default();

        format!(
            "{}  {}: {} [{}]\n         fix: {}\n",
            self.severity.label(style),
            topic_name,
            printable(&self.message),
            self.code.name(),
            printable(&self.remedy)
        )
    }
}

impl From<Condition> for Finding {
    fn from(Condition { severity, topic, message, remedy, .. }: Condition) -> Self {
        Self { severity, check: topic, evidence: message, fix: remedy }
    }
}

impl From<&ObjectProblem> for Condition {
    fn from(problem: &ObjectProblem) -> Self {
        let code =
            if problem.is_refused { Code::InvalidConfiguration } else { Code::FieldNotApplied };
        code.about(&problem.name, problem.to_string())
    }
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Scope {
    /// Those behind the `warnings` of the status, or of one Service's.
    Warnings { service: Option<String> },
    /// Those of the host as a whole, none left out.
    Host,
    /// What the agent knows already.
    Known,
    /// Also what the checks of `doctor` find.
    Probed,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ConditionsResponse {
    Conditions(Vec<Condition>),
    Refused(String),
}

pub(crate) fn announce_only_command(namespace: &str, name: &str) -> String {
    format!("kubectl -n {namespace} annotate service {name} kube-vip.io/announce-only=true")
}
