//! Finds the agents' Pods and runs commands in them. kubectl does the requests, so that every kind of kubeconfig works.

use std::collections::BTreeMap;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kube_vip_kubernetes::inspect::{self, items};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::status::{Code, Condition, Status};

/// `doctor` may take 10 s. kubectl's own timeout does not cover `exec`.
const TIMEOUT: Duration = Duration::from_secs(20);
const PARALLELISM: usize = 16;

/// Each agent costs a kubectl process, and a status that lists all Services.
const MAX_AGENTS: usize = 64;

#[derive(Debug, clap::Args)]
pub(super) struct Cluster {
    /// The agents' namespace [default: kube-system]
    // clap would pass a default value on to the flag of that name in `preflight`.
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// Only Pods with these labels
    #[arg(short = 'l', long, global = true)]
    selector: Option<String>,
    /// Ask every agent, instead of at most 64
    #[arg(long, global = true)]
    all: bool,
    /// Passed to kubectl
    #[arg(long, value_name = "FILE", global = true)]
    kubeconfig: Option<String>,
    /// Passed to kubectl
    #[arg(long, value_name = "NAME", global = true)]
    context: Option<String>,
}

pub(super) struct Agent {
    /// `NODE/POD`.
    label: String,
    pod: String,
    container: String,
    instance: Option<String>,
    is_ready: bool,
}

/// Go kube-vip's Pods can look exactly like ours.
#[derive(Debug, thiserror::Error)]
#[error("it runs Go kube-vip")]
struct RunsGoKubeVip;

pub(super) struct Answers<T> {
    /// By `NODE/POD`.
    pub(super) values: BTreeMap<String, T>,
    pub(super) failures: Vec<Condition>,
}

impl Cluster {
    fn namespace(&self) -> &str {
        self.namespace.as_deref().unwrap_or("kube-system")
    }

    /// Lists the agents' Pods; only a sample of [`MAX_AGENTS`] without `--all`.
    pub(super) fn agents(&self) -> Result<Vec<Agent>> {
        let selector = format!("--selector={}", self.selector.as_deref().unwrap_or_default());
        let pods = self
            .kubectl(&["get", "pods", "--output=json", &selector])
            .context("failed to list Pods")?;
        let pods: Value =
            serde_json::from_str(&pods).context("failed to parse the list of Pods")?;

        let agents: Vec<_> = items(&pods["items"]).filter_map(agent).collect();
        ensure!(
            !agents.is_empty(),
            "found no kube-vip Pod in namespace {}; name another with -n",
            self.namespace()
        );

        if self.all || agents.len() <= MAX_AGENTS {
            return Ok(agents);
        }
        eprintln!(
            "asking {MAX_AGENTS} of {} agents, unready ones first; --all asks all",
            agents.len()
        );
        Ok(sample(agents))
    }

    pub(super) fn query(&self, agents: &[Agent], arguments: &[&str]) -> Answers<String> {
        self.collect_answers(agents, &|agent| self.exec(agent, arguments))
    }

    /// Runs `kube-vip` with `arguments` in the Pod of each agent, and parses its JSON output.
    pub(super) fn query_json<T: DeserializeOwned + Send>(
        &self,
        agents: &[Agent],
        arguments: &[&str],
    ) -> Answers<T> {
        let arguments = [arguments, &["--output=json"]].concat();
        self.collect_answers(agents, &|agent| {
            Ok(serde_json::from_str(&self.exec(agent, &arguments)?)?)
        })
    }

    /// Fetches each agent's status in the brief form, which has all VIPs but few Services. Thousands of Services would
    /// take tens of megabytes per agent.
    pub(super) fn brief_statuses(&self, agents: &[Agent]) -> Answers<Status> {
        self.query_json(agents, &["status", "--brief"])
    }

    /// Calls `ask` for all agents in parallel, and collects the answers. Each error becomes a finding.
    ///
    /// Pods that run Go kube-vip, the older implementation, are skipped silently, unless there are no others.
    fn collect_answers<T: Send>(
        &self,
        agents: &[Agent],
        ask: &(dyn Fn(&Agent) -> Result<T> + Sync),
    ) -> Answers<T> {
        let mut answers = Answers { values: BTreeMap::new(), failures: Vec::new() };
        let mut go_pod_count = 0;
        for (agent, result) in ask_in_parallel(agents, ask) {
            match result {
                Ok(value) => {
                    answers.values.insert(agent.label.clone(), value);
                }
                Err(error) if error.is::<RunsGoKubeVip>() => go_pod_count += 1,
                Err(error) => answers.failures.push(self.unanswered(agent, &error)),
            }
        }

        if go_pod_count == agents.len() {
            answers.failures.push(self.only_go_pods());
        }
        answers
    }

    /// The finding for an agent that did not answer.
    fn unanswered(&self, agent: &Agent, error: &anyhow::Error) -> Condition {
        Code::AgentUnavailable.condition(
            &agent.label,
            format!("{} did not answer: {}", agent.label, inspect::describe(error.as_ref())),
            format!("kubectl -n {} describe pod {}", self.namespace(), agent.pod),
        )
    }

    /// The finding for a namespace in which all Pods run Go kube-vip.
    fn only_go_pods(&self) -> Condition {
        Code::AgentUnavailable.condition(
            self.namespace(),
            format!("all kube-vip Pods in namespace {} run Go kube-vip", self.namespace()),
            "name the agents' namespace with -n",
        )
    }

    /// Runs `kube-vip` with `arguments` in the agent's container, through `kubectl exec`, and returns its output.
    fn exec(&self, agent: &Agent, arguments: &[&str]) -> Result<String> {
        let mut line =
            [&["exec", &agent.pod, "--container", &agent.container, "--", "/kube-vip"], arguments]
                .concat();
        if let Some(instance) = &agent.instance {
            line.extend(["--instance", instance]);
        }
        self.kubectl(&line)
    }

    /// Runs `kubectl` with `arguments`, and returns its standard output. Fails with [`RunsGoKubeVip`] if the command
    /// has reached Go kube-vip, the older implementation.
    fn kubectl(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new("kubectl");
        command.arg(format!("--namespace={}", self.namespace()));
        if let Some(kubeconfig) = &self.kubeconfig {
            command.arg(format!("--kubeconfig={kubeconfig}"));
        }
        if let Some(context) = &self.context {
            command.arg(format!("--context={context}"));
        }

        let child = command
            .args(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("failed to run kubectl; add it to PATH")?;
        let output = wait_with_timeout(child)?;

        // This is how Go kube-vip's argument parser refuses a subcommand that it does not have.
        if String::from_utf8_lossy(&output.stderr).contains("Error: unknown command") {
            bail!(RunsGoKubeVip);
        }

        // `doctor` exits with an error when it finds problems, but its output is still the answer.
        let has_answer =
            output.status.success() || (arguments.contains(&"doctor") && !output.stdout.is_empty());
        ensure!(
            has_answer,
            "{}",
            String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ")
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Calls `ask` for each agent, on up to [`PARALLELISM`] threads. Returns the results in the order of their completion.
fn ask_in_parallel<'a, T: Send>(
    agents: &'a [Agent],
    ask: &(dyn Fn(&Agent) -> Result<T> + Sync),
) -> Vec<(&'a Agent, Result<T>)> {
    let agents_per_thread = agents.len().div_ceil(PARALLELISM).max(1);
    let (sender, results) = mpsc::channel();

    thread::scope(|scope| {
        for batch in agents.chunks(agents_per_thread) {
            let sender = &sender;
            scope.spawn(move || {
                for agent in batch {
                    let _ = sender.send((agent, ask(agent)));
                }
            });
        }
    });
    results.try_iter().collect()
}

/// Waits for the child's output. Kills it and fails if that takes longer than [`TIMEOUT`].
fn wait_with_timeout(child: Child) -> Result<Output> {
    let pid = Pid::from_raw(child.id().cast_signed());
    let (sender, finished) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));

    let Ok(output) = finished.recv_timeout(TIMEOUT) else {
        let _ = kill(pid, Signal::SIGKILL);
        bail!("timed out after {TIMEOUT:?}");
    };
    Ok(output?)
}

/// Chooses [`MAX_AGENTS`] agents from a longer list. Unready agents come first, but fill at most half of the sample.
/// The rest are picked at even steps in the order of their nodes' names, which often follows racks or node pools.
fn sample(agents: Vec<Agent>) -> Vec<Agent> {
    let mut chosen = Vec::new();
    let mut others = Vec::new();
    for agent in agents {
        if !agent.is_ready && chosen.len() < MAX_AGENTS / 2 {
            chosen.push(agent);
        } else {
            others.push(agent);
        }
    }
    // A label is `NODE/POD`.
    others.sort_by(|a, b| a.label.cmp(&b.label));

    let free_places = MAX_AGENTS - chosen.len();
    let step = others.len() / free_places;
    chosen.extend(others.into_iter().step_by(step).take(free_places));
    chosen
}

/// The agent in a Pod; `None` unless the Pod uses the host's network and has a kube-vip container.
fn agent(pod: &Value) -> Option<Agent> {
    if pod["spec"]["hostNetwork"] != true {
        return None;
    }
    let container = items(&pod["spec"]["containers"])
        .find(|container| is_kube_vip(&container["name"]) || is_kube_vip(&container["image"]))?;

    let name = pod["metadata"]["name"].as_str()?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or("unscheduled");
    let is_ready = items(&pod["status"]["conditions"])
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True");

    Some(Agent {
        is_ready,
        label: format!("{node}/{name}"),
        pod: name.to_owned(),
        container: container["name"].as_str()?.to_owned(),
        instance: instance_name(container).map(str::to_owned),
    })
}

/// The value of `--instance` in the container's liveness probe. It tells this Pod's agent from others on the same node,
/// whose control sockets may be in the same directory.
fn instance_name(container: &Value) -> Option<&str> {
    let mut arguments = items(&container["livenessProbe"]["exec"]["command"]);
    arguments.find(|argument| *argument == "--instance")?;
    arguments.next()?.as_str()
}

fn is_kube_vip(name: &Value) -> bool {
    name.as_str().is_some_and(|name| name.contains("kube-vip") && !name.contains("cloud-provider"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sampling_takes_unready_agents_first_and_spreads_over_the_rest() {
        let pod = |number: usize| {
            let ready = if number == 4321 { "False" } else { "True" };
            json!({
                "metadata": {"name": "kube-vip"},
                "spec": {"nodeName": format!("{number:04}"), "hostNetwork": true, "containers": [{"name": "kube-vip"}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        };
        let chosen = sample((0..5000).filter_map(|number| agent(&pod(number))).collect());
        assert_eq!(chosen.len(), MAX_AGENTS);
        assert_eq!([0, 1, 63].map(|index| &chosen[index].label[..4]), ["4321", "0000", "4899"]);
    }
}
