//! `kube-vip start`: runs the agent on a plain host.

use std::path::PathBuf;

use kube_vip_config::file::{Key, Overrides};

use super::flags::{ClusterFlags, Flags, MonitoringFlags, enable_flag};
use super::runtime;
use crate::agent::Link;
use crate::config::Config;
use crate::drivers::dataplane::can_pin;
use crate::drivers::proxy::flush_access_log;
use crate::linux::command::helper;
use crate::linux::privileges;
use crate::sources::file::Origin;
use crate::text::words;
use crate::{agent, logging, settings};

/// Run the agent on this host, in the foreground
///
/// The configuration file is reloaded automatically. An invalid file is rejected and the previous configuration stays
/// active; the log and `kube-vip status` show the reason. SIGTERM or Ctrl-C stops the agent and restores the host.
/// With --keep-on-exit, SIGTERM keeps the data plane for the next agent.
///
/// Flags and environment variables can replace the file, as in Go kube-vip. With a file, those flags are ignored, and
/// variables (`vip_interface`, `vip_address`, …) override it.
///
/// For legacy Kubernetes manifests, `start` runs `kube-vip manager` if there is no file and `vip_leaderelection`,
/// `cp_enable` or `svc_enable` is set.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip start -c /etc/kube-vip/config.yaml
  kube-vip start -c config.yaml --log-level info,kube_vip::election=debug
  kube-vip start --singleNode --interface eth0 --vip 192.168.0.100 --lbBindToVip --lbPort 6443 \\
    --lbBackends 192.168.0.1:6444,192.168.0.2:6444")]
pub(super) struct Start {
    /// Configuration file; `kube-vip sample config` prints an example
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,

    /// Manage no VIPs and only balance ports on this host's own addresses; requires --singleNode
    #[arg(short = 'd', long = "disableVIP", value_name = "BOOL", num_args = 0..=1,
          require_equals = true, default_missing_value = "true")]
    disable_vip: Option<String>,

    /// Keep eBPF programs and connections for the next agent on SIGTERM, like `keepOnExit: true`
    #[arg(long)]
    keep_on_exit: bool,

    /// Log format
    #[arg(long, value_enum, default_value_t, value_name = "FORMAT")]
    log_format: logging::Format,

    /// Log level, optionally per module: error, warn, info, debug or trace [default: `RUST_LOG`, or info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,

    #[command(flatten)]
    flags: Flags,

    #[command(flatten)]
    monitoring: MonitoringFlags,

    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Start {
    /// Runs `kube-vip start`. If an upgrade has started this process, an error is also reported to the old agent.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let link_to_old_agent = Link::to_predecessor()?;
        let result = self.run_agent(link_to_old_agent.clone());
        flush_access_log();

        if let Err(error) = &result
            && let Some(link) = link_to_old_agent
        {
            link.report_failure(error);
        }
        result
    }

    /// Runs the agent for a host outside Kubernetes, or `kube-vip manager` if an old Kubernetes manifest has started
    /// this command. `link_to_old_agent` is set if this process replaces another agent in an upgrade.
    fn run_agent(self, link_to_old_agent: Option<Link>) -> anyhow::Result<()> {
        if let Some(flags) = self.legacy_manager_flags(|name| std::env::var(name).ok()) {
            let settings = settings::load(&flags);
            return super::manager::start(&settings, self.log_format, self.log_level.as_deref());
        }

        logging::init(self.log_format, self.log_level.as_deref())?;
        let sources = self.config_sources(|name| std::env::var(name).ok());
        anyhow::ensure!(
            sources.file.is_some() || !sources.given.is_empty(),
            "no configuration: pass a file with -c (`kube-vip sample config` prints an \
             example) or use flags (see `kube-vip start --help`)"
        );

        let config = sources.load()?;
        drop_privileges(&config);

        let keep_on_exit = self.keep_on_exit;
        match runtime::run(agent::run_upgradable(sources, config, keep_on_exit, link_to_old_agent))?
        {
            // A later upgrade has replaced this agent in turn. It finishes its open connections on a new runtime.
            Some(replaced_agent) => runtime::run(replaced_agent.run()),
            None => Ok(()),
        }
    }

    /// Returns the equivalent flags of `kube-vip manager` if a Kubernetes manifest has started this command, as those
    /// of Go kube-vip did up to 0.7. Such a manifest passes no file, and sets Lease election, `cp_enable` or
    /// `svc_enable`.
    ///
    /// `variable` reads an environment variable.
    fn legacy_manager_flags(
        &self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Option<settings::Flags> {
        let is_set = |name| variable(name).is_some_and(|text| !text.is_empty());
        let is_on = |name| variable(name).and_then(|text| words::boolean(&text)).unwrap_or(false);
        let says_what_to_serve = is_set("cp_enable") || is_set("svc_enable");
        let uses_lease = is_on("vip_leaderelection") || self.cluster.uses_leader_election();
        let is_from_manifest = self.config.is_none() && (says_what_to_serve || uses_lease);
        if !is_from_manifest {
            return None;
        }

        let mut given_flags = self.flags.to_manager_flags();
        given_flags.extend(self.monitoring.to_manager_flags());
        given_flags.extend(self.cluster.to_manager_flags());

        let mut flags = settings::Flags(given_flags);
        if uses_lease {
            enable_flag(&mut flags, "leaderElection");
        }
        // Go kube-vip's `start` only served the control plane.
        if !says_what_to_serve {
            enable_flag(&mut flags, "controlplane");
        }
        Some(flags)
    }

    /// Collects the configuration sources: the file's path, and the overrides from flags and environment variables.
    /// `variable` reads an environment variable.
    fn config_sources(&self, variable: impl Fn(&str) -> Option<String>) -> Origin {
        let has_file = self.config.is_some();
        let mut overrides = Overrides::default();
        self.flags.add_to(&mut overrides, has_file);
        self.monitoring.add_to(&mut overrides);
        self.cluster.add_to(&mut overrides);
        overrides.add_variables(variable);
        overrides.add("--disableVIP", Key::NoVip, self.disable_vip.as_deref().unwrap_or_default());
        Origin { file: self.config.clone(), given: overrides }
    }
}

/// Drops the capabilities that `config` does not need.
///
/// A witness, which only votes, needs none. The file's `privilegedCommands` need all, unless a separate helper process
/// runs them; the path of its socket is then stored for later requests.
///
/// Without a bpffs in which to pin eBPF objects, the agent may need `CAP_SYS_ADMIN` besides the narrower capabilities.
fn drop_privileges(config: &Config) {
    if config.election.witness().is_some() {
        privileges::drop_all();
    } else if !config.features.host.has_privileged_commands {
        let keep_sys_admin = !can_pin();

        // The file may still have ordinary commands, which inherit this process's capabilities. A check such as
        // `killall -0 haproxy` needs `CAP_KILL` for other users' processes.
        privileges::drop_unneeded_except_kill(keep_sys_admin);
    } else if let Some(socket) = std::env::var_os(helper::SOCKET_VARIABLE) {
        let _ = helper::SOCKET.set(socket.into());
        let keep_sys_admin = !can_pin();
        privileges::drop_unneeded(keep_sys_admin);
    } else {
        tracing::debug!("keeping all capabilities for privilegedCommands");
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};
    use crate::settings::resolve;

    fn start(line: &str) -> Start {
        match Cli::try_parse_from(line.split(' ')).unwrap().command {
            Command::Start(start) => *start,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn start_runs_the_manager_only_with_kubernetes_settings() {
        // (arguments, variables, whether the manager should run)
        for (line, variables, manager) in [
            ("kube-vip start", &[("vip_arp", "true"), ("vip_leaderelection", "true")][..], true),
            ("kube-vip start", &[("cp_enable", "true")], true),
            ("kube-vip start", &[("svc_enable", "true")], true),
            ("kube-vip start --leaderElection --vip 10.0.0.1", &[], true),
            (
                "kube-vip start",
                &[("vip_leaderelection", "false"), ("vip_peers", "b:10.0.0.2:1")],
                false,
            ),
            ("kube-vip start", &[("vip_arp", "true"), ("vip_address", "10.0.0.1")], false),
            ("kube-vip start --singleNode --vip 10.0.0.1 --inCluster", &[], false),
            (
                "kube-vip start -c f",
                &[("vip_leaderelection", "true"), ("cp_enable", "true")],
                false,
            ),
        ] {
            let get = |name: &str| {
                variables
                    .iter()
                    .find(|(known, _)| *known == name)
                    .map(|(_, text)| (*text).to_owned())
            };
            assert_eq!(
                start(line).legacy_manager_flags(get).is_some(),
                manager,
                "{line} {variables:?}"
            );
        }
    }

    #[test]
    fn a_legacy_static_pod_configures_the_control_plane_vip() {
        // The variables generated by `kubeadm init` in Go kube-vip 0.1.9.
        let variables = [
            ("vip_arp", "true"),
            ("vip_interface", "ens192"),
            ("vip_leaderelection", "true"),
            ("vip_leaseduration", "5"),
            ("vip_renewdeadline", "3"),
            ("vip_retryperiod", "1"),
            ("vip_address", "192.168.254.80"),
        ]
        .map(|(name, text)| (name.to_owned(), text.to_owned()));
        let get = |name: &str| {
            variables.iter().find(|(known, _)| known == name).map(|(_, text)| text.clone())
        };
        let flags = start("kube-vip start").legacy_manager_flags(get).unwrap();
        let manager = resolve(&flags.0, &variables.into(), None).manager().unwrap();
        assert_eq!(manager.interface.as_deref(), Some("ens192"));
        let plane = manager.control_plane.unwrap();
        assert_eq!(plane.vips, ["192.168.254.80".parse::<std::net::IpAddr>().unwrap()]);
        assert_eq!(plane.lease.duration.as_secs(), 5);
    }
}
