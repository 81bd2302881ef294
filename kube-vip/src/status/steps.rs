//! The steps of a connection, as `kube-vip doctor NAME` prints them.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use super::columns::{Style, ready};
use super::{Condition, Severity};
use crate::text::words::printable;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    /// A Service, address or port.
    pub(crate) subject: String,
    pub(crate) step: String,
    #[serde(flatten)]
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    Passed(String),
    /// Why the step was not checked.
    Skipped(String),
    Finding(Condition),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StepsResponse {
    Steps(Vec<Step>),
    Refused(String),
}

impl Step {
    /// The problem that this step of a diagnosis has found, unless it has passed or was skipped.
    pub(crate) fn finding(&self) -> Option<&Condition> {
        match &self.outcome {
            Outcome::Finding(finding) => Some(finding),
            Outcome::Passed(_) | Outcome::Skipped(_) => None,
        }
    }

    pub(crate) fn fails(&self) -> bool {
        self.finding().is_some_and(|finding| finding.severity == Severity::Error)
    }
}

/// Formats the steps of a diagnosis for the terminal. Consecutive steps with the same subject share a heading.
pub(crate) fn render(steps: &[Step], style: Style) -> String {
    let mut out = String::new();
    for group in steps.chunk_by(|step, next| step.subject == next.subject) {
        let subject = &group[0].subject;
        let _ = writeln!(out, "{}", printable(subject));
        for step in group {
            write_step(&mut out, step, style);
        }
    }
    out
}

/// Writes a line with the outcome of one step of a diagnosis. A problem gets a second line with its remedy.
fn write_step(out: &mut String, step: &Step, style: Style) {
    /// Aligns the remedy with the text above it, which follows the label and the step's name.
    const REMEDY_INDENT: usize = 23;

    // All labels are padded to the same width.
    let (label, text) = match &step.outcome {
        Outcome::Passed(text) => (ready("ok     ").paint(style), text.clone()),
        Outcome::Skipped(text) => ("skipped".to_owned(), text.clone()),
        Outcome::Finding(finding) => {
            let text = format!("{} [{}]", finding.message, finding.code.name());
            (finding.severity.label(style), text)
        }
    };
    let _ = writeln!(out, "  {label}  {:<11} {}", printable(&step.step), printable(&text));

    if let Some(finding) = step.finding() {
        let indent = " ".repeat(REMEDY_INDENT);
        let _ = writeln!(out, "{indent}fix: {}", printable(&finding.remedy));
    }
}
