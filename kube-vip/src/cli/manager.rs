//! `kube-vip manager`, and `kube-vip service`, which it was once.

use anyhow::anyhow;

use super::{output, runtime};
use crate::dataplane::can_pin;
use crate::host::privileges;
use crate::settings::{self, Flags, Settings};
use crate::{agent, logging};

/// Run the agent in Kubernetes: a virtual IP for the API servers
///
/// Nodes agree by a Lease who owns it, or among themselves. It takes the flags, variables and configuration file of the Go program, so that its manifests
/// need no change but the image. All that is wrong is said at once, and nothing is started then.
#[derive(Debug, clap::Args)]
#[command(after_long_help = settings::help("\
Examples:
  kube-vip manager --arp --controlplane --address 192.168.0.40 --interface eth0 --leaderElection
  vip_arp=true cp_enable=true address=192.168.0.40 kube-vip manager
  kube-vip manager --arp --controlplane --address 192.168.0.40 --leaderElectionType raft
  kube-vip check --arp --controlplane --address 192.168.0.40    Starts nothing"))]
pub(super) struct Manager {
    /// Lines for people or a JSON object per line
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    log_format: logging::Format,

    #[command(flatten)]
    flags: Flags,
}

/// As `manager`, for manifests from before there was one
#[derive(Debug, clap::Args)]
#[command(after_long_help = settings::help("\
Example:
  kube-vip service --services --arp --interface eth0"))]
pub(super) struct Service {
    /// Never had an effect
    #[arg(short, long = "configMap", value_name = "NAME", hide = true)]
    config_map: Option<String>,

    #[command(flatten)]
    manager: Manager,
}

impl Manager {
    pub(super) fn run(self) -> anyhow::Result<()> {
        start(&settings::load(&self.flags), self.log_format, None)
    }
}

impl Service {
    pub(super) fn run(self) -> anyhow::Result<()> {
        self.manager.run()
    }
}

/// Checks everything, then runs.
pub(super) fn start(
    settings: &Settings,
    format: logging::Format,
    level: Option<&str>,
) -> anyhow::Result<()> {
    logging::init(format, level.or(settings.log_level()))?;
    for notice in settings.notices.iter().chain(&settings.without_effect()) {
        tracing::warn!("{notice}");
    }
    match settings.manager() {
        Ok(manager) => run(manager),
        Err(problems) => Err(output::all(problems.iter().map(|problem| anyhow!("{problem}")))),
    }
}

/// Everything the manager does begins here.
fn run(manager: settings::Manager) -> anyhow::Result<()> {
    privileges::give_up(!can_pin());
    runtime::run(agent::run_manager(manager))
}
