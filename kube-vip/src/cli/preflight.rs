//! `kube-vip preflight`: says what an installation would do.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kube_vip_kubernetes::client::Access;
use tokio::time::timeout;

use super::manifest::Install;
use super::output::{self, Format};
use super::runtime;
use crate::settings::Flags;
use crate::tools::preflight::{Proposal, Report, examine};

/// Enough to list the objects of a large cluster.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Show what installing would do to a cluster, without changing anything
///
/// Takes the flags of `kube-vip manifest install`, and reads the API with kubectl's configuration. Exits with 1 if
/// installing would do harm.
#[derive(Debug, clap::Args)]
#[command(mut_args = Flags::hide, after_help = "\
Also takes the settings of `kube-vip manager`; its --help lists them.

Examples:
  kube-vip preflight --installation main --pool 192.168.0.200-192.168.0.220
  kube-vip preflight --installation main --pool 192.168.0.200-192.168.0.220 --takeOver
  kube-vip preflight --metallb -o json")]
pub(super) struct Preflight {
    /// Kubeconfig to use instead of KUBECONFIG or ~/.kube/config
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,

    /// Context of the kubeconfig
    #[arg(long, value_name = "NAME")]
    context: Option<String>,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,

    #[command(flatten)]
    install: Install,
}

impl Preflight {
    /// Runs `kube-vip preflight`: checks a proposed installation against the cluster, prints the report, and fails if
    /// installing would do harm.
    pub(super) fn run(self) -> Result<()> {
        let (settings, documents) = self.install.resolve()?;
        let manager = settings.manager().map_err(|problems| output::report_problems(&problems))?;
        let proposal = Proposal { manager, options: settings.manager_options(), documents };

        let report =
            runtime::run(examine_cluster(proposal, self.kubeconfig.as_deref(), self.context))?;

        output::print(match self.output {
            Format::Text => report.render(output::style()),
            Format::Json => serde_json::to_string_pretty(&report)? + "\n",
        })?;
        ensure!(!report.is_harmful, "installing would do harm; fix the errors above first");
        Ok(())
    }
}

/// Finds the cluster as kubectl would, and checks `proposal` against it within [`TIMEOUT`].
async fn examine_cluster(
    proposal: Proposal,
    kubeconfig: Option<&str>,
    context: Option<String>,
) -> Result<Report> {
    let server = Access::like_kubectl(kubeconfig, context).await.map_err(|error| {
        anyhow!("failed to find a cluster: {error}; set KUBECONFIG, or pass --kubeconfig")
    })?;

    timeout(TIMEOUT, examine(proposal, &server))
        .await
        .context("failed to read the cluster; check that `kubectl get nodes` works")?
}
