//! `kube-vip uninstall`: removes a DaemonSet of agents from a cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kube_vip_kubernetes::uninstall::DaemonSet;
use tokio::time::Instant;

use super::{output, runtime};

/// Agents stop within a few seconds. Only the Pods of dead nodes take longer.
const DELETION_TIMEOUT: Duration = Duration::from_secs(20);

/// Delete a DaemonSet of agents, and their programs, rules and addresses on all nodes
///
/// Uses kubectl's configuration. Other instances on the same nodes keep running. Pools and permissions stay.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip uninstall kube-vip-services     The agents of `kube-vip manifest install`
  kube-vip uninstall kube-vip-ds           Those of `kube-vip manifest daemonset`")]
pub(super) struct Uninstall {
    /// The DaemonSet's name
    daemonset: String,

    /// The DaemonSet's namespace
    #[arg(short, long, default_value = "kube-system")]
    namespace: String,

    /// How long to wait for the nodes
    #[arg(long, value_name = "SECONDS", default_value_t = 120)]
    timeout: u32,

    /// Run as the pre-delete hook of this Helm release
    #[arg(long, value_name = "RELEASE", hide = true)]
    helm_hook: Option<String>,
}

impl Uninstall {
    pub(super) fn run(self) -> Result<()> {
        let result = match &self.helm_hook {
            Some(release) => runtime::run(self.prepare_for_helm(release)),
            None => runtime::run(self.uninstall()),
        };
        result.with_context(|| format!("failed to uninstall {}/{}", self.namespace, self.daemonset))
    }

    async fn uninstall(&self) -> Result<()> {
        let Some(agents) = DaemonSet::find(&self.namespace, &self.daemonset).await? else {
            bail!("no such DaemonSet; `kubectl get daemonsets -A` lists them");
        };

        let pending = self.clean_nodes(&agents).await?;
        agents.delete(Instant::now() + DELETION_TIMEOUT).await?;
        output::print(format!("deleted the DaemonSet {}\n", self.daemonset))?;

        ensure!(pending == 0, self.describe_pending(pending));
        Ok(())
    }

    /// A failure would keep Helm from deleting the release, so a dead node is only a warning.
    async fn prepare_for_helm(&self, release: &str) -> Result<()> {
        // A tool that applies rendered templates runs the hook when it installs.
        let agents = DaemonSet::find(&self.namespace, &self.daemonset).await?;
        let Some(agents) = agents.filter(|agents| agents.helm_release() == Some(release)) else {
            return output::print(format!("the Helm release {release} has no DaemonSet\n"));
        };

        let pending = self.clean_nodes(&agents).await?;
        if pending > 0 {
            output::warning(&self.describe_pending(pending));
        }

        // Agents need their permissions to leave tidily, and Helm deletes those at once.
        if !agents.may_hold_control_plane() {
            agents.delete(Instant::now() + DELETION_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn clean_nodes(&self, agents: &DaemonSet) -> Result<u64> {
        output::print(format!("cleaning up the nodes, for at most {} s\n", self.timeout))?;
        let deadline = Instant::now() + Duration::from_secs(self.timeout.into());
        Ok(agents.clean_nodes(deadline).await?)
    }

    fn describe_pending(&self, nodes: u64) -> String {
        format!(
            "{nodes} of the nodes did not confirm the cleanup within {} s; reboot those that are \
             not ready, or run `kube-vip cleanup --all` there",
            self.timeout
        )
    }
}
