//! `kubectl vip`: runs a command on all agents and merges the results.

mod agents;
mod merge;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};
use serde_json::{Value, json};

use self::agents::{Agent, Answers, Cluster};
use super::doctor::Report;
use super::output::{self, Format};
use super::preflight::Preflight;
use crate::status::Condition;
use crate::text::words::printable;

/// kubectl runs a program of this name for `kubectl vip`.
pub(super) const NAME: &str = "kubectl-vip";

/// Inspect all kube-vip agents of a cluster
///
/// Needs permission to list their Pods and to exec into them. Exits with 1 if agents disagree, are not ready or do
/// not answer.
#[derive(Debug, Parser)]
#[command(name = NAME, bin_name = "kubectl vip", version, after_help = "\
Examples:
  kubectl vip preflight --installation main --pool 192.168.0.200-192.168.0.220
  kubectl vip status
  kubectl vip doctor -n network
  kubectl vip explain tcp 192.168.0.7:40000 192.168.0.75:80")]
pub(super) struct Plugin {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    cluster: Cluster,
    /// Output format
    #[arg(short, long, value_enum, default_value_t, global = true)]
    output: Format,
}

#[derive(Debug, Subcommand)]
enum Command {
    Preflight(Box<Preflight>),
    #[command(flatten)]
    Query(Query),
}

/// The commands that run on the agents.
#[derive(Debug, Subcommand)]
enum Query {
    /// Show the agents and the owner of each VIP
    Status,
    /// List the problems of all nodes
    Doctor {
        /// A Service whose connections to follow step by step
        #[arg(value_name = "NAMESPACE/NAME")]
        service: Option<String>,
    },
    /// Show how each node would handle a packet
    Explain {
        /// tcp, udp, sctp or icmp
        protocol: String,
        /// IP:PORT
        client: String,
        /// IP:PORT
        vip: String,
    },
}

impl Plugin {
    pub(super) fn run(self) -> Result<()> {
        match self.command {
            Command::Preflight(command) => command.run(),
            Command::Query(ref query) => self.ask_agents(query),
        }
    }

    fn ask_agents(&self, query: &Query) -> Result<()> {
        let agents = self.cluster.agents()?;
        match query {
            Query::Status => self.status(&agents),
            Query::Doctor { service: Some(service) } => self.diagnose_service(&agents, service),
            Query::Doctor { service: None } => self.diagnose_nodes(&agents),
            Query::Explain { protocol, client, vip } => {
                self.explain(&agents, &["explain", protocol, client, vip])
            }
        }
    }

    /// Prints the combined status of all agents, and fails if any disagrees, is not ready or does not answer.
    fn status(&self, agents: &[Agent]) -> Result<()> {
        let Answers { values, mut failures } = match self.output {
            Format::Json => self.cluster.query_json(agents, &["status"]),
            Format::Text => self.cluster.brief_statuses(agents),
        };

        failures.extend(merge::disagreements(&values));
        failures.extend(merge::unready(&values));
        self.print(&merge::tables(&values, output::style()), &json!(values), failures)
    }

    /// Runs `doctor` for a Service on all agents, and prints the report with the most severe finding. If no agent
    /// answers, prints their errors instead.
    fn diagnose_service(&self, agents: &[Agent], service: &str) -> Result<()> {
        // One report is enough, because an agent includes the probes of its peers. All agents are asked because only
        // the node of a Pod has counted that Pod's failed connections.
        let Answers { values, failures } =
            self.cluster.query_json::<Report>(agents, &["doctor", service]);

        // Errors sort before warnings and notes, and reports without findings sort last.
        let worst = values.into_values().min_by_key(|report| {
            let top_severity = report.findings.first().map(|finding| finding.severity);
            (top_severity.is_none(), top_severity)
        });
        let report = worst.unwrap_or(Report { steps: Vec::new(), findings: failures });
        report.print(self.output)
    }

    /// Runs `doctor` on all agents, and prints their merged findings with any disagreement about VIP owners.
    fn diagnose_nodes(&self, agents: &[Agent]) -> Result<()> {
        let Answers { values, mut failures } = self.cluster.query_json(agents, &["doctor"]);
        failures.extend(merge::findings(values));
        failures.extend(merge::disagreements(&self.cluster.brief_statuses(agents).values));

        Report { steps: Vec::new(), findings: Condition::rank(failures) }.print(self.output)
    }

    /// Runs `explain` with these `arguments` on all agents, and prints each one's answer.
    fn explain(&self, agents: &[Agent], arguments: &[&str]) -> Result<()> {
        if matches!(self.output, Format::Json) {
            let Answers { values, failures } = self.cluster.query_json::<Value>(agents, arguments);
            return self.print("", &json!(values), failures);
        }

        let Answers { values, failures } = self.cluster.query(agents, arguments);
        let mut text = String::new();
        for explanation in values.values() {
            for line in explanation.lines() {
                text.push_str(&printable(line));
                text.push('\n');
            }
            text.push('\n');
        }
        self.print(&text, &Value::Null, failures)
    }

    /// Prints `text` or the JSON of `agents`, with the findings. Fails if there are any.
    fn print(&self, text: &str, agents: &Value, findings: Vec<Condition>) -> Result<()> {
        let findings = Condition::rank(findings);
        output::print(match self.output {
            Format::Json => format!("{:#}\n", json!({ "agents": agents, "findings": findings })),
            Format::Text => {
                let mut text = text.to_owned();
                for finding in &findings {
                    text.push_str(&finding.render(output::style()));
                }
                text
            }
        })?;

        ensure!(findings.is_empty(), "some agents disagree, are not ready or did not answer");
        Ok(())
    }
}
