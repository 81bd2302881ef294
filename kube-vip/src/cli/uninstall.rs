//! `kube-vip uninstall`: removes a DaemonSet of agents from a cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kube_vip_kubernetes::uninstall::{
    self, Cluster, DaemonSet, Outcome, Outcomes, Overrides, Removal, Target, UninstallError,
};
use tokio::time::Instant;

use super::{output, runtime};
use crate::manifest::{DEFAULT_IMAGE, to_yaml};

/// Delete a DaemonSet of agents, and their programs, rules and addresses on all nodes
///
/// Uses kubectl's configuration. It can be interrupted and repeated, and works after the DaemonSet is gone. Other
/// instances on the same nodes keep running. Pools and permissions stay. Exits with 1 if a node was not cleaned.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip uninstall kube-vip-main         The agents of `manifest install --installation main`
  kube-vip uninstall kube-vip-services     Those of `manifest install` without a name
  kube-vip uninstall kube-vip-ds           Those of `manifest daemonset`
  kube-vip uninstall kube-vip-main --manifest   Print a Job for Argo CD or Flux")]
pub(super) struct Uninstall {
    /// The DaemonSet's name
    #[arg(value_parser = object_name)]
    daemonset: String,

    /// The DaemonSet's namespace
    #[arg(short, long, default_value = "kube-system", value_parser = object_name)]
    namespace: String,

    /// How long to wait for the nodes
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u32,

    /// The image that cleans up [default: the DaemonSet's, or else this version's]
    #[arg(long)]
    image: Option<String>,

    /// A Secret for pulling that image [default: the DaemonSet's]
    #[arg(long, value_name = "NAME")]
    image_pull_secret: Vec<String>,

    /// The agents' instance name [default: the DaemonSet's, or else what its name implies]
    #[arg(long, value_name = "NAME", value_parser = instance_name)]
    instance: Option<String>,

    /// Clean up only the nodes with these labels; the agents stop on all
    #[arg(long, value_name = "SELECTOR")]
    nodes: Option<String>,

    /// Wait for another tool to delete the DaemonSet
    #[arg(long)]
    wait_for_deletion: bool,

    /// Only print a Job that runs this command with --wait-for-deletion
    #[arg(long)]
    manifest: bool,

    /// Run as a hook of this Helm release
    #[arg(long, value_name = "RELEASE", hide = true)]
    helm_hook: Option<String>,
}

/// The reason for each node that was not cleaned.
type Failures = BTreeMap<String, String>;

impl Uninstall {
    /// Runs `kube-vip uninstall`, or with `--manifest` prints a Job that does so in the cluster.
    pub(super) fn run(self) -> Result<()> {
        let Self { namespace, daemonset, .. } = &self;
        if self.manifest {
            let overrides = self.overrides();
            let job = uninstall::job(namespace, daemonset, DEFAULT_IMAGE, self.timeout, &overrides);
            return output::print(to_yaml(&job));
        }

        runtime::run(self.uninstall())
            .with_context(|| format!("failed to uninstall {namespace}/{daemonset}"))
    }

    /// Removes the DaemonSet or, if it is already deleted, what its agents have left on the nodes. Reports the nodes
    /// that were not cleaned.
    async fn uninstall(&self) -> Result<()> {
        let Self { namespace, daemonset, .. } = self;
        let cluster = Cluster::connect().await?;

        let agents = DaemonSet::read(&cluster, namespace, daemonset, &self.overrides()).await?;
        let failures = match agents {
            Some(agents) if self.is_helm_pre_delete_hook() => {
                self.prepare_for_helm(&cluster, agents).await?
            }
            Some(agents) => self.remove(&cluster, agents).await?,
            None => self.clean_after_deleted(&cluster).await?,
        };
        self.report(&failures)
    }

    /// Runs as Helm's pre-delete hook, and normally removes the agents.
    ///
    /// If they may hold the API server's VIP, Helm still needs them. This then only starts a standby Pod on each node,
    /// which cleans up after Helm has deleted the DaemonSet, even without an API server.
    async fn prepare_for_helm(&self, cluster: &Cluster, agents: DaemonSet) -> Result<Failures> {
        // Applying the output of `helm template` creates the hook's Job as well, during the installation. No Helm
        // release owns the DaemonSet then, and it must not be removed.
        let hook_release = self.helm_hook.as_deref();
        if agents.helm_release() != hook_release {
            output::print("the DaemonSet does not belong to this Helm release\n")?;
            return Ok(Failures::new());
        }

        // Remove the agents before Helm deletes their RBAC objects, which they need to shut down cleanly.
        if !agents.may_hold_control_plane() {
            return self.remove(cluster, agents).await;
        }

        // Helm deletes the DaemonSet later. `Removal` stores a record of this uninstallation in the cluster. If a node
        // has no standby Pod, `finish` keeps that record, so that a later run can clean the node.
        let removal = Removal::begin(cluster, &[agents.target().clone()]).await?;
        let failures = self.start_standby_pods(&agents).await?;
        removal.finish(&failures).await?;
        Ok(failures)
    }

    /// Deletes the DaemonSet, or with `--wait-for-deletion` waits for another tool to do so, and then cleans up the
    /// nodes. Returns those that were not cleaned.
    async fn remove(&self, cluster: &Cluster, agents: DaemonSet) -> Result<Failures> {
        let targets = [agents.target().clone()];
        agents.check_image(self.deadline()).await?;

        if !self.wait_for_deletion {
            return self.delete_and_clean(cluster, agents, &targets).await;
        }

        output::print(format!("waiting for the deletion of {}\n", self.daemonset))?;
        agents.wait_for_deletion(self.deadline()).await?;
        let removal = Removal::begin(cluster, &targets).await?;
        self.clean(removal, &targets).await
    }

    /// Deletes the DaemonSet, cleans up the nodes, and returns those that were not cleaned.
    ///
    /// If the agents may hold the API server's VIP, deleting them can cut this command off from the cluster. A standby
    /// Pod is then started on each node first, which can clean up without the API server.
    async fn delete_and_clean(
        &self,
        cluster: &Cluster,
        agents: DaemonSet,
        targets: &[Target],
    ) -> Result<Failures> {
        let removal = Removal::begin(cluster, targets).await?;

        let mut nodes_without_standby = None;
        if agents.may_hold_control_plane() {
            nodes_without_standby = Some(self.start_standby_pods(&agents).await?);
        }

        // With this deadline, `delete` does not wait for the DaemonSet to disappear.
        agents.delete(Instant::now()).await?;
        output::print(format!("deleted the DaemonSet {}\n", self.daemonset))?;

        let result = self.clean(removal, targets).await;
        if let Some(failures) = nodes_without_standby
            && result.as_ref().is_err_and(is_api_server_unreachable)
        {
            output::warning(
                "the API server no longer answers, so the standby Pods clean up without \
                 confirmation; to check, repeat the command with another address of the API server",
            );
            return Ok(failures);
        }
        result
    }

    /// Cleans up after a DaemonSet that is already gone.
    async fn clean_after_deleted(&self, cluster: &Cluster) -> Result<Failures> {
        let Self { namespace, daemonset, .. } = self;
        let overrides = self.overrides();
        let targets =
            Target::for_deleted(cluster, namespace, daemonset, DEFAULT_IMAGE, &overrides).await?;

        output::print(format!("there is no DaemonSet {daemonset}; looking for what it left\n"))?;
        let removal = Removal::begin(cluster, &targets).await?;
        let failures = self.clean(removal, &targets).await?;

        // The name may be mistyped, but the user may also be repeating the command. A repetition must succeed, so only
        // warn.
        for other in DaemonSet::installed(cluster).await? {
            output::warning(&format!(
                "there was no DaemonSet {daemonset}, and another one is still installed; if you \
                 meant that, run `kube-vip uninstall {other}`"
            ));
        }
        Ok(failures)
    }

    /// Starts Pods that can clean up without the API server, and returns the nodes that have none.
    async fn start_standby_pods(&self, agents: &DaemonSet) -> Result<Failures> {
        output::print("starting standby Pods, in case the API server's address goes away\n")?;
        let nodes = agents.start_standby_pods(self.deadline()).await?;
        Ok(nodes.into_iter().map(|node| (node, "it runs no standby Pod".to_owned())).collect())
    }

    /// Cleans up the nodes of each target (an agent instance), prints the progress, and ends the `removal`. Returns the
    /// nodes where the cleanup has failed.
    async fn clean(&self, removal: Removal<'_>, targets: &[Target]) -> Result<Failures> {
        let mut failures = Failures::new();
        for target in targets {
            output::print(format!(
                "cleaning up the instance {} with {}, for at most {} s\n",
                target.instance(),
                target.image(),
                self.timeout
            ))?;

            let outcomes = removal.clean_nodes(target, self.deadline()).await?;
            record_outcomes(&outcomes, &mut failures)?;

            for line in removal.remove_leftovers(target, &outcomes).await? {
                output::print(line + "\n")?;
            }
        }

        removal.finish(&failures).await?;
        Ok(failures)
    }

    /// Lists the nodes that were not cleaned, and fails unless this is a Helm hook.
    fn report(&self, failures: &Failures) -> Result<()> {
        if failures.is_empty() {
            return Ok(());
        }
        for (node, reason) in failures {
            output::print(format!("{node}: not cleaned: {reason}\n"))?;
        }

        let nodes: Vec<_> = failures.keys().map(String::as_str).collect();
        let message = format!(
            "these nodes were not cleaned: {}; repeat the command, with --image if they cannot \
             pull the image, or reboot them",
            nodes.join(", ")
        );
        if self.helm_hook.is_none() {
            bail!(message);
        }

        // A dead node must not keep the release from being deleted.
        output::warning(&message);
        Ok(())
    }

    /// Whether this runs as the chart's hook before Helm deletes the DaemonSet.
    fn is_helm_pre_delete_hook(&self) -> bool {
        // Argo CD runs the same hook, but only after it has begun the deletion, and with `--wait-for-deletion`.
        self.helm_hook.is_some() && !self.wait_for_deletion
    }

    fn overrides(&self) -> Overrides {
        Overrides {
            instance: self.instance.clone(),
            image: self.image.clone(),
            pull_secrets: self.image_pull_secret.clone(),
            nodes: self.nodes.clone(),
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + Duration::from_secs(self.timeout.into())
    }
}

/// Prints a line for each node that was cleaned or skipped, and adds the other nodes to `failures`.
fn record_outcomes(outcomes: &Outcomes, failures: &mut Failures) -> Result<()> {
    for (node, outcome) in outcomes {
        match outcome {
            Outcome::Cleaned => output::print(format!("{node}: clean\n"))?,
            Outcome::InUse(agent) => {
                output::print(format!("{node}: skipped, since {agent} uses the instance\n"))?;
            }
            Outcome::Failed(reason) => {
                failures.insert(node.clone(), reason.clone());
            }
        }
    }
    Ok(())
}

fn is_api_server_unreachable(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref::<UninstallError>(), Some(UninstallError::Unreachable { .. }))
}

/// Validates an argument as the name of a Kubernetes object.
fn object_name(text: &str) -> Result<String> {
    let is_valid = text.split('.').all(|label| {
        !label.is_empty()
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    });
    ensure!(is_valid, "expected lowercase letters, digits and dashes, like kube-vip-main");
    Ok(text.to_owned())
}

/// Parses an instance name into the form that agents use in the names of their files.
fn instance_name(text: &str) -> Result<String> {
    ensure!(!text.is_empty(), "expected a name, like default");
    Ok(crate::instance::file_name(text))
}
