//! The settings that [`Manager`](super::Manager) cannot gain without breaking its struct literals.

use std::time::Duration;

use kube_vip_types::Installation;

use super::{Origin, Settings, Takeover, Words, resolve};

/// Further settings of `kube-vip manager`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManagerOptions {
    /// How long an owner may be silent if a failover would end connections.
    pub failover_delay: Duration,
    /// `vip_keeponexit` is unset, so an agent in a Pod keeps its eBPF programs if they are pinned.
    pub keeps_pinned_programs: bool,
    /// Pods are balanced at their sockets even where a service proxy runs.
    pub redirects_pods: bool,
    pub installation: Installation,
    pub takeover: Takeover,
    pub datapath: Datapath,
    /// Raises the limits of the flow tables; 0 keeps them.
    pub max_flows: u32,
}

/// Who translates a VIP to the address of a local backend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Datapath {
    /// Netfilter where the host's firewall needs that, and otherwise the eBPF programs.
    #[default]
    Auto,
    Fast,
    Netfilter,
}

impl Datapath {
    pub fn parse(word: &str) -> Option<Self> {
        match word.to_ascii_lowercase().as_str() {
            "auto" => Some(Self::Auto),
            "fast" => Some(Self::Fast),
            "netfilter" => Some(Self::Netfilter),
            _ => None,
        }
    }
}

impl Default for ManagerOptions {
    fn default() -> Self {
        resolve(&Words::new(), &Words::new(), None).manager_options()
    }
}

impl Settings {
    /// Converts the agent's settings that need no validation of their own. An invalid value gives the default here, and
    /// is reported by [`Self::manager`].
    pub fn manager_options(&self) -> ManagerOptions {
        // By default, an agent in a Pod keeps its eBPF programs at exit if they are pinned. That rule applies only
        // while `vip_keeponexit` is unset. `manager` reads an explicit value.
        let uses_default_exit_rule = self.value("vip_keeponexit").origin == Origin::Default;

        ManagerOptions {
            failover_delay: Duration::from_secs(self.number("vip_failoverdelay")),
            keeps_pinned_programs: uses_default_exit_rule,
            redirects_pods: self.is_on("svc_redirect_pods"),
            installation: self.installation(),
            takeover: self.takeover(),
            datapath: Datapath::parse(self.text("vip_datapath")).unwrap_or_default(),
            max_flows: self.number("vip_maxflows"),
        }
    }
}
