//! `kube-vip start`: runs the agent on a plain host.

use std::path::PathBuf;

use kube_vip_config::file::{Key, Overrides};

use super::flags::{ClusterFlags, Flags, MonitoringFlags};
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
    watch: MonitoringFlags,

    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Start {
    /// Runs `kube-vip start`. If an upgrade has started this process, an error is also reported to the old agent.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let predecessor = Link::to_predecessor()?;
        let result = self.run_after(predecessor.clone());
        flush_access_log();

        if let (Some(link), Err(error)) = (predecessor, &result) {
            link.report_failure(error);
        }
        result
    }

    /// Runs the agent. `predecessor` is the agent that this one replaces in an upgrade.
    fn run_after(self, predecessor: Option<Link>) -> anyhow::Result<()> {
        if let Some(flags) = self.legacy_manager_flags(|name| std::env::var(name).ok()) {
            let settings = settings::load(&flags);
            return super::manager::start(&settings, self.log_format, self.log_level.as_deref());
        }

        logging::init(self.log_format, self.log_level.as_deref())?;
        let origin = self.origin(|name| std::env::var(name).ok());
        anyhow::ensure!(
            origin.file.is_some() || !origin.given.is_empty(),
            "no configuration: pass a file with -c (`kube-vip sample config` prints an \
             example) or use flags (see `kube-vip start --help`)"
        );

        let config = origin.load()?;
        drop_privileges(&config);

        match runtime::run(agent::run_upgradable(origin, config, self.keep_on_exit, predecessor))? {
            // A successor has taken over, and this process still has connections to finish.
            Some(replaced) => runtime::run(replaced.run()),
            None => Ok(()),
        }
    }

    /// Returns the manager's flags if this is a legacy Kubernetes invocation. Go kube-vip's manifests used `start` up
    /// to 0.7. They have no file, and set Lease election, `cp_enable` or `svc_enable`.
    fn legacy_manager_flags(
        &self,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Option<settings::Flags> {
        let is_set = |name| variable(name).is_some_and(|text| !text.is_empty());
        let is_on = |name| variable(name).and_then(|text| words::boolean(&text)).unwrap_or(false);
        let has_features = is_set("cp_enable") || is_set("svc_enable");
        let elects = is_on("vip_leaderelection") || self.cluster.uses_leader_election();
        if self.config.is_some() || !(has_features || elects) {
            return None;
        }

        let mut flags = self.flags.to_manager_flags();
        flags.extend(self.watch.to_manager_flags());
        flags.extend(self.cluster.to_manager_flags());

        if elects {
            flags.push(("leaderElection".to_owned(), "true".to_owned()));
        }
        // Go kube-vip's `start` only served the control plane.
        if !has_features {
            flags.push(("controlplane".to_owned(), "true".to_owned()));
        }
        Some(settings::Flags(flags))
    }

    /// Collects the configuration sources. `variable` reads an environment variable.
    fn origin(&self, variable: impl Fn(&str) -> Option<String>) -> Origin {
        let mut given = Overrides::default();
        self.flags.add_to(&mut given, self.config.is_some());
        self.watch.add_to(&mut given);
        self.cluster.add_to(&mut given);
        given.add_variables(variable);
        given.add("--disableVIP", Key::NoVip, self.disable_vip.as_deref().unwrap_or_default());
        Origin { file: self.config.clone(), given }
    }
}

/// Drops the capabilities that `config` does not need. Privileged commands need all of them, unless a separate helper
/// process runs those; its socket is then recorded.
fn drop_privileges(config: &Config) {
    if config.election.witness().is_some() {
        privileges::drop_all();
    } else if !config.features.host.has_privileged_commands {
        let keep_sys_admin = !can_pin();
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
