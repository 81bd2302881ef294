//! `kube-vip doctor`: lists the problems of this host, its network and its cluster.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use serde::{Deserialize, Serialize};

use super::flags::file_with_environment;
use super::instance::Instance;
use super::output::{self, Format};
use super::runtime;
use crate::agent::diagnose;
use crate::settings::{self, Flags};
use crate::status::condition::Scope;
use crate::status::steps::{self, Step};
use crate::status::{self, Code, Condition, HOST, RequestError, Severity};

/// Find out what is wrong with this host, its network or its cluster
///
/// Lists problems by severity, causes first, each with evidence and a fix. Without arguments it examines the running
/// agents. Before installation, pass the agent's file or flags; it then honours `KUBECONFIG`. Changes nothing, ends
/// within 10 s, and exits with 1 if it finds an error.
#[derive(Debug, clap::Args)]
#[command(mut_args = Flags::hide, after_help = "\
Also takes the settings of `kube-vip manager`; its --help lists them.

Examples:
  kube-vip doctor
  kube-vip doctor shop/web
  kube-vip doctor -c /etc/kube-vip/config.yaml
  kube-vip doctor --arp --controlplane --address 192.168.0.40
  kube-vip doctor -o json | jq .findings")]
pub(super) struct Doctor {
    /// A Service, its VIP or a load balancer whose connections to follow step by step
    #[arg(value_name = "NAMESPACE/NAME", conflicts_with = "file")]
    target: Option<String>,
    /// A plain host's file
    #[arg(short = 'c', long = "config", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
    #[command(flatten)]
    instance: Instance,
    #[command(flatten)]
    flags: Flags,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Report {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) steps: Vec<Step>,
    pub(super) findings: Vec<Condition>,
}

impl Report {
    /// Prints the report, and fails if a finding is an error. As text, it shows the steps of a traced connection if it
    /// has any, and otherwise the findings.
    pub(super) fn print(&self, format: Format) -> Result<()> {
        output::print(match format {
            Format::Json => serde_json::to_string_pretty(self)? + "\n",
            Format::Text if !self.steps.is_empty() => steps::render(&self.steps, output::style()),
            Format::Text if self.findings.is_empty() => "no problems found\n".to_owned(),
            Format::Text => {
                self.findings.iter().map(|finding| finding.render(output::style())).collect()
            }
        })?;

        let errors =
            self.findings.iter().filter(|finding| finding.severity == Severity::Error).count();
        ensure!(errors == 0, "found {errors} error{}", if errors == 1 { "" } else { "s" });
        Ok(())
    }
}

impl Doctor {
    /// Runs `kube-vip doctor`. With a name, it tests the path of that Service or load balancer. With a file or flags,
    /// it checks this host against those. Otherwise it asks the running agents for their problems.
    pub(super) fn run(self) -> Result<()> {
        let dir = crate::linux::run_dir();
        if let Some(name) = &self.target {
            return self.diagnose_service(&dir, name)?.print(self.output);
        }

        let mut findings = if self.file.is_some() || self.has_manager_flags() {
            self.run_local_checks()
        } else {
            self.ask_agents(&dir)
        };

        findings.sort();
        findings.dedup();
        Report { steps: Vec::new(), findings }.print(self.output)
    }

    fn has_manager_flags(&self) -> bool {
        let Flags(flags) = &self.flags;
        !flags.is_empty()
    }

    /// Collects the findings of the agents on this host, and one for each agent that does not answer.
    ///
    /// If no agent is ready, but the environment has settings for one, this process also runs the checks itself.
    fn ask_agents(&self, dir: &Path) -> Vec<Condition> {
        let results = fetch_all_findings(dir, &self.instance.names(dir));
        // An absent agent gives `NoAgent`, and one that is starting refuses the request.
        let no_agent_is_ready = results.iter().all(|result| {
            matches!(result, Err(RequestError::NoAgent { .. } | RequestError::Refused(_)))
        });

        let mut findings = Vec::new();
        for result in results {
            match result {
                Ok(agent_findings) => findings.extend(agent_findings),
                Err(error) => findings.push(unavailable(&error)),
            }
        }

        let settings = settings::load(&self.flags);
        let has_manager_settings = settings.is_on("cp_enable") || settings.is_on("svc_enable");
        if no_agent_is_ready && has_manager_settings {
            findings.extend(self.run_local_checks());
        }
        findings
    }

    /// Runs the checks in this process instead of in an agent. An error, such as an invalid setting, becomes a finding.
    fn run_local_checks(&self) -> Vec<Condition> {
        match runtime::run(self.examine_settings()) {
            Ok(findings) => findings,
            Err(error) => vec![Code::InvalidConfiguration.condition(
                HOST,
                format!("{error:#}"),
                "correct it; `kube-vip check` validates settings",
            )],
        }
    }

    /// Asks each running instance to test the Service or load balancer `name`, and returns the report of the first that
    /// can.
    fn diagnose_service(&self, dir: &Path, name: &str) -> Result<Report> {
        ensure!(
            !self.has_manager_flags(),
            "following a Service needs the running agent; omit the settings"
        );

        let mut errors = Vec::new();
        for instance in self.instance.names(dir) {
            match status::fetch_steps(dir, &instance, name) {
                Ok(steps) => {
                    let findings = steps.iter().filter_map(Step::finding).cloned().collect();
                    return Ok(Report { steps, findings: Condition::rank(findings) });
                }
                Err(error) => errors.push(error.to_string()),
            }
        }

        errors.dedup();
        Err(anyhow!(errors.join("\n")))
    }

    /// Checks this host against the given file or the manager's settings, without a running agent.
    async fn examine_settings(&self) -> Result<Vec<Condition>> {
        let findings = match &self.file {
            Some(path) => diagnose::file(file_with_environment(path.clone()).load()?).await?,
            None => diagnose::manager(self.manager()?).await?,
        };
        Ok(Condition::rank(findings))
    }

    /// Loads and validates the settings of `kube-vip manager`. Unless they name a kubeconfig, the one in `KUBECONFIG`
    /// is used.
    fn manager(&self) -> Result<settings::Manager> {
        let settings = settings::load(&self.flags);
        let mut manager = settings.manager().map_err(|problems| {
            anyhow!(problems.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
        })?;

        let names_kubeconfig = settings.values().iter().any(|value| {
            value.setting.name == "k8s_config_file" && value.origin != settings::Origin::Default
        });
        if !names_kubeconfig && let Some(path) = kubeconfig() {
            manager.kubernetes.config = path;
        }
        Ok(manager)
    }
}

/// The first file in `KUBECONFIG` that exists.
fn kubeconfig() -> Option<PathBuf> {
    std::env::split_paths(&std::env::var_os("KUBECONFIG")?).find(|path| path.exists())
}

/// Asks all `instances` in parallel to run their checks, and returns the result of each.
fn fetch_all_findings(
    dir: &Path,
    instances: &[String],
) -> Vec<Result<Vec<Condition>, RequestError>> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = instances
            .iter()
            .map(|name| scope.spawn(|| status::fetch_conditions(dir, name, Scope::Probed)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

/// Turns a failed request to an agent into a finding, with advice for that kind of failure.
fn unavailable(error: &RequestError) -> Condition {
    let fix = match error {
        RequestError::NoAgent { .. } => {
            "start the agent; if it exits, read `journalctl -u kube-vip` or its Pod's log. To check its \
             settings, pass its flags or -c /etc/kube-vip/config.yaml"
        }
        RequestError::Forbidden(_) => "sudo kube-vip doctor",
        // The agent has answered, but has rejected the request or failed to run a command.
        RequestError::Refused(_) | RequestError::Order(_) => "read the agent's log",
        RequestError::Broken { .. } => {
            "the agent hangs: systemctl restart kube-vip, or delete its Pod"
        }
    };
    Code::AgentUnavailable.condition(HOST, error.to_string(), fix)
}
