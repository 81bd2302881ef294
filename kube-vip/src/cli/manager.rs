//! `kube-vip manager` and its legacy alias `kube-vip service`: run the agent in Kubernetes.

use super::{output, runtime};
use crate::drivers::dataplane::can_pin;
use crate::linux::privileges;
use crate::settings::{self, Flags, Settings};
use crate::{agent, logging};

/// Run the agent in Kubernetes, providing VIPs for the control plane and Services
///
/// Nodes elect the VIP's owner with a Lease, Raft or etcd. Accepts the flags, environment variables and configuration
/// file of Go kube-vip, so existing manifests need only a new image. Reports all invalid settings before starting
/// anything.
#[derive(Debug, clap::Args)]
#[command(after_long_help = settings::help("\
Examples:
  kube-vip manager --arp --controlplane --address 192.168.0.40 --interface eth0 --leaderElection
  vip_arp=true cp_enable=true address=192.168.0.40 kube-vip manager
  kube-vip manager --arp --controlplane --address 192.168.0.40 --leaderElectionType raft
  kube-vip check --arp --controlplane --address 192.168.0.40    Validate only"))]
pub(super) struct Manager {
    /// Log format
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    log_format: logging::Format,

    #[command(flatten)]
    flags: Flags,
}

/// Legacy alias for `manager`
#[derive(Debug, clap::Args)]
#[command(after_long_help = settings::help("\
Example:
  kube-vip service --services --arp --interface eth0"))]
pub(super) struct Service {
    /// Ignored; accepted for compatibility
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

/// Initializes logging, validates the settings and runs the agent.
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
        Ok(manager) => run(manager, settings.manager_options()),
        Err(problems) => Err(output::report_problems(&problems)),
    }
}

/// Drops unneeded privileges and runs the agent.
fn run(manager: settings::Manager, options: settings::ManagerOptions) -> anyhow::Result<()> {
    // Without a bpffs in which to pin eBPF objects, the agent may need `CAP_SYS_ADMIN`.
    let keep_sys_admin = !can_pin();
    privileges::drop_unneeded(keep_sys_admin);
    runtime::run(agent::run_manager_with(manager, options))
}
