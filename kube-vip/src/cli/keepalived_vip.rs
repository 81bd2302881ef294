//! `kube-vip keepalived-vip`: accepts kube-keepalived-vip's flags.

use anyhow::{Context as _, ensure};
use clap::{Arg, ArgAction};
use kube_vip_kubernetes::services::{Name, boolean};
use tracing::warn;

use super::{output, runtime};
use crate::config::Peer;
use crate::drivers::dataplane::can_pin;
use crate::linux::privileges;
use crate::sources::kubernetes::keepalived_vip::{Options, entries};
use crate::{agent, logging, settings};

/// Run in place of kube-keepalived-vip
///
/// Serves the addresses in a ConfigMap, and elects their owner by VRRP. `--services-configmap` implies this
/// subcommand, so existing manifests need only a new image. `POD_NAME` and `POD_NAMESPACE` must name the agent's Pod.
#[derive(Debug, clap::Args)]
#[command(args_override_self = true, args = ignored_flags(), after_help = "\
Example:
  kube-vip --services-configmap=default/vip-configmap --use-unicast")]
pub(super) struct KeepalivedVip {
    /// Maps each address to NAMESPACE/SERVICE, or to nothing
    #[arg(long, value_name = "NAMESPACE/NAME", value_parser = entries::name)]
    services_configmap: Name,

    /// Virtual router ID
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(1..))]
    vrid: u8,

    /// Advertise to each node instead of by multicast
    #[arg(long, go_boolean = ())]
    use_unicast: Option<bool>,

    /// Interface for the VIPs [default: the one with the node's address]
    #[arg(long, value_name = "NAME")]
    iface: Option<String>,

    /// Serve only this namespace's Services
    #[arg(long, value_name = "NAME")]
    watch_namespace: Option<String>,

    /// Override --watch-namespace
    #[arg(long, go_boolean = ())]
    watch_all_namespaces: Option<bool>,

    /// API credentials [default: the Pod's service account]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<String>,

    /// API server address
    #[arg(long, value_name = "URL")]
    apiserver_host: Option<String>,

    /// Port of /health
    #[arg(long, default_value_t = 8080, value_name = "PORT")]
    http_port: u16,

    #[arg(long, hide = true, go_boolean = ())]
    proxy_protocol_mode: Option<bool>,
}

trait GoBoolean {
    /// Makes an argument behave like a boolean flag in Go: both `--flag` and `--flag=VALUE` are accepted.
    ///
    /// The unit parameter exists only because clap's derive attribute must pass an argument.
    fn go_boolean(self, (): ()) -> Arg
    where
        Self: Into<Arg>,
    {
        let arg = self
            .into()
            .action(ArgAction::Set)
            .value_name("BOOL")
            .num_args(0..=1)
            .require_equals(true);
        arg.default_missing_value("true")
            .value_parser(|text: &str| boolean(text).ok_or("expected true or false"))
    }
}

impl GoBoolean for Arg {}

/// The flags of kube-keepalived-vip that are accepted but have no effect: those of its logging library glog, and
/// `--release-vips`, because a backup always releases its VIPs.
fn ignored_flags() -> impl Iterator<Item = Arg> {
    // `go_boolean` accepts both `--flag` and `--flag=VALUE`, as Go does. Its `()` argument has no meaning.
    let switches =
        ["release-vips", "logtostderr", "alsologtostderr"].map(|name| hidden(name).go_boolean(()));
    let values = ["stderrthreshold", "vmodule", "log_dir", "log_backtrace_at"].map(hidden);
    switches.into_iter().chain(values).chain([hidden("v").short('v')])
}

fn hidden(name: &'static str) -> Arg {
    Arg::new(name).long(name).hide(true)
}

fn pod_variable(name: &str) -> anyhow::Result<String> {
    std::env::var(name)
        .ok()
        .with_context(|| format!("{name} is not set; add it with the downward API"))
}

impl KeepalivedVip {
    /// Runs the agent as a replacement for kube-keepalived-vip, whose flags it translates.
    pub(super) fn run(self) -> anyhow::Result<()> {
        ensure!(
            self.proxy_protocol_mode != Some(true),
            "--proxy-protocol-mode is not supported: {}",
            entries::PROXY_REMEDY
        );

        let flags = self.manager_flags();
        let options = self.options()?;

        let settings = settings::load(&flags);
        logging::init(logging::Format::default(), settings.log_level())?;
        if std::env::var_os("KEEPALIVED_NOTIFY").is_some() {
            warn!(
                "KEEPALIVED_NOTIFY is ignored: commands come only from a root-owned configuration file"
            );
        }

        let mut manager =
            settings.manager().map_err(|problems| output::report_problems(&problems))?;
        manager.health_check_port = (self.http_port > 0).then_some(self.http_port);
        if let Some(address) = self.apiserver_host
            && !address.is_empty()
        {
            manager.kubernetes.address = Some(address);
        }

        // Without a bpffs in which to pin eBPF objects, the agent may need `CAP_SYS_ADMIN` besides the narrower
        // capabilities.
        let keep_sys_admin = !can_pin();
        privileges::drop_unneeded(keep_sys_admin);
        runtime::run(agent::run_keepalived_vip(manager, options))
    }

    /// The flags that `kube-vip manager` has no equivalent for, with the name of this process's Pod.
    fn options(&self) -> anyhow::Result<Options> {
        let namespace = if self.watch_all_namespaces == Some(true) {
            None
        } else {
            self.watch_namespace.clone().filter(|name| !name.is_empty())
        };

        Ok(Options {
            config_map: self.services_configmap.clone(),
            pod: own_pod()?,
            namespace,
            vrid: self.vrid,
            unicast: self.use_unicast == Some(true),
        })
    }

    /// Translates these flags of kube-keepalived-vip into those of `kube-vip manager`.
    fn manager_flags(&self) -> settings::Flags {
        // The peer port is 10100 plus the VRID.
        let first_peer_port = Peer::DEFAULT_PORT + 100;
        let flags = [
            ("arp", "true".to_owned()),
            ("services", "true".to_owned()),
            // An empty address turns the metrics endpoint off.
            ("prometheusHTTPServer", String::new()),
            // Several DaemonSets may share a node, each with its own VRID. So the VRID selects the instance and the
            // port.
            ("instanceName", format!("vrid-{}", self.vrid)),
            ("peerPort", (first_peer_port + u16::from(self.vrid)).to_string()),
            ("interface", self.iface.clone().unwrap_or_default()),
            ("k8sConfigPath", self.kubeconfig.clone().unwrap_or_default()),
        ];
        settings::Flags(flags.map(|(name, value)| (name.to_owned(), value)).into())
    }
}

/// The name of the Pod that this process runs in.
fn own_pod() -> anyhow::Result<Name> {
    Ok(Name {
        name: pod_variable("POD_NAME")?.into(),
        namespace: pod_variable("POD_NAMESPACE")?.into(),
    })
}
