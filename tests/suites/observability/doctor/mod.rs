//! `kube-vip doctor` names an injected fault first.

mod hosts;
mod kubernetes;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lab::{Host, eventually, program};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Clone, Copy)]
pub(crate) struct Doctor<'a> {
    host: &'a Host,
    /// A command that runs the program.
    wrapper: &'a str,
    arguments: &'a str,
}

impl<'a> Doctor<'a> {
    pub(crate) fn on(host: &'a Host) -> Self {
        Self { host, wrapper: "", arguments: "" }
    }

    /// The findings, without notes on checks that a busy machine did not finish.
    fn findings(self) -> Result<Vec<Value>> {
        let line =
            format!("{} {} doctor -o json {}", self.wrapper, program()?.display(), self.arguments);
        let output = self.host.command("sh").args(["-c", &line]).output()?;
        let report: Value =
            serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        let mut findings = report["findings"].as_array().context("no findings")?.clone();
        ensure!(
            output.status.success() == findings.iter().all(|it| it["severity"] != "error"),
            "{output:?}"
        );
        ensure!(
            findings
                .iter()
                .all(|finding| finding["code"].as_str().is_some_and(|code| code != "Unknown")),
            "{report}"
        );
        findings.retain(|it| it["evidence"] != "not checked: timed out");
        Ok(findings)
    }

    /// The codes of the warnings and errors.
    fn codes(self) -> Result<Vec<String>> {
        let mut codes = Vec::new();
        for finding in self.findings()? {
            if finding["severity"] != "note" {
                codes.push(finding["code"].as_str().unwrap_or_default().to_owned());
            }
        }
        Ok(codes)
    }

    fn expect_healthy(self) -> Result<()> {
        self.expect_only(&[])
    }

    /// Expects warnings or errors of exactly these checks.
    pub(super) fn expect_only(self, checks: &[&str]) -> Result<()> {
        eventually(TIMEOUT, "the findings", || {
            let findings = self.findings()?;
            let problems = findings.iter().filter(|it| it["severity"] != "note");
            ensure!(problems.map(|it| &it["check"]).eq(checks), "{findings:#?}");
            Ok(())
        })
    }

    /// Returns the first finding's fix.
    pub(crate) fn expect(self, check: &str, evidence: &str) -> Result<String> {
        eventually(TIMEOUT, &format!("{check}: {evidence}"), || {
            let findings = self.findings()?;
            let first = findings
                .first()
                .filter(|it| it["check"] == check && it["evidence"].to_string().contains(evidence));
            let first = first.with_context(|| format!("{findings:#?}"))?;
            println!("first: {first}");
            Ok(first["fix"].as_str().unwrap_or_default().to_owned())
        })
    }
}
