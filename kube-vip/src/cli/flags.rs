//! Flags of `kube-vip start` that are compatible with Go kube-vip.
//!
//! Booleans use Go's syntax: `--arp` or `--arp=true`, never with a space.

use std::path::PathBuf;

use kube_vip_config::file::{Key, Overrides};

use crate::settings;
use crate::sources::file::Origin;
use crate::text::words;

/// Flags that replace the configuration file
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Configuration without a file")]
pub(super) struct Flags {
    /// Network interfaces for the VIPs (comma-separated)
    #[arg(long, value_name = "NAME")]
    interface: Option<String>,

    /// Virtual IP addresses (comma-separated)
    #[arg(long, value_name = "ADDRESS")]
    vip: Option<String>,

    /// Same as --vip; DNS names are not supported
    #[arg(long, value_name = "ADDRESS")]
    address: Option<String>,

    /// Run without peers
    #[arg(long = "singleNode", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    single_node: Option<String>,

    /// Allow this host to bootstrap the cluster
    #[arg(long = "startAsLeader", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    start_as_leader: Option<String>,

    /// Announce the VIP with gratuitous ARP and unsolicited NA [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    arp: Option<String>,

    /// This host's ID and address, e.g. `server1:192.168.0.1:10000` or `server1:[fd00::1]:10000`
    #[arg(long = "localPeer", value_name = "ID:ADDRESS:PORT")]
    local_peer: Option<String>,

    /// Other hosts (comma-separated); list a host once per address
    #[arg(long = "remotePeers", value_name = "ID:ADDRESS:PORT,…")]
    remote_peers: Vec<String>,

    /// Bind the load balancer to the VIP instead of the hosts' own addresses
    #[arg(long = "lbBindToVip", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    lb_bind_to_vip: Option<String>,

    /// Load balancer protocol: tcp, udp, sctp or http
    #[arg(long = "lbType", value_name = "TYPE")]
    lb_type: Option<String>,

    /// Name of the load balancer
    #[arg(long = "lbName", value_name = "NAME")]
    lb_name: Option<String>,

    /// Port that clients connect to [default: 8080]
    #[arg(long = "lbPort", value_name = "PORT")]
    lb_port: Option<String>,

    /// Default port for backends listed without one
    #[arg(long = "lbBackEndPort", value_name = "PORT")]
    lb_backend_port: Option<String>,

    /// Backends (comma-separated), e.g. `192.168.0.1:6444` or `[fd00::1]:6444`
    #[arg(long = "lbBackends", value_name = "ADDRESS:PORT,…")]
    lb_backends: Vec<String>,
}

/// Metrics and health endpoint flags. They also apply with a configuration file.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Monitoring")]
pub(super) struct MonitoringFlags {
    /// Listen address for Prometheus metrics, e.g. `:2112` or `127.0.0.1:2112`
    #[arg(long = "prometheusHTTPServer", value_name = "ADDRESS:PORT")]
    prometheus_server: Option<String>,

    /// Port of /healthz and /readyz, at least 1024
    #[arg(long = "healthCheckPort", value_name = "PORT")]
    health_check_port: Option<String>,
}

/// Flags used by legacy Kubernetes manifests.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Legacy Kubernetes manifests")]
pub(super) struct ClusterFlags {
    /// Path to the kubeconfig; requires --leaderElection
    #[arg(long = "kubeConfig", value_name = "FILE")]
    kube_config: Option<String>,

    /// Ignored; a kubeconfig is used if one exists
    #[arg(long = "inCluster", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    in_cluster: Option<String>,

    /// Run as `kube-vip manager`, unless -c is given
    #[arg(long = "leaderElection", value_name = "BOOL", num_args = 0..=1, require_equals = true,
          default_missing_value = "true")]
    leader_election: Option<String>,
}

impl Flags {
    /// The name, configuration key and value of each flag that is set.
    fn given(&self) -> Vec<(&'static str, Key, String)> {
        let text = |text: &Option<String>| text.clone().unwrap_or_default();
        let all = [
            ("--interface", Key::Text("interface"), text(&self.interface)),
            ("--address", Key::Vip("address"), text(&self.address)),
            ("--vip", Key::Vip("vip"), text(&self.vip)),
            ("--singleNode", Key::Flag("singleNode"), text(&self.single_node)),
            ("--startAsLeader", Key::Flag("startAsLeader"), text(&self.start_as_leader)),
            ("--arp", Key::Flag("gratuitousARP"), text(&self.arp)),
            ("--localPeer", Key::LocalPeer, text(&self.local_peer)),
            ("--remotePeers", Key::RemotePeers, self.remote_peers.join(",")),
            ("--lbBackends", Key::Backends, self.lb_backends.join(",")),
            ("--lbName", Key::Balancer("name"), text(&self.lb_name)),
            ("--lbType", Key::Balancer("type"), text(&self.lb_type)),
            ("--lbPort", Key::Balancer("port"), text(&self.lb_port)),
            ("--lbBindToVip", Key::BalancerFlag("bindToVip"), text(&self.lb_bind_to_vip)),
            ("--lbBackEndPort", Key::Balancer("backendPort"), text(&self.lb_backend_port)),
        ];
        all.into_iter().filter(|(_, _, text)| !text.is_empty()).collect()
    }

    /// Converts to the manager's flags of the same names.
    pub(super) fn to_manager_flags(&self) -> settings::Words {
        let flags = self.given().into_iter();
        flags.map(|(name, _, text)| (name.trim_start_matches('-').to_owned(), text)).collect()
    }

    /// Adds the flags that are set to `overrides`. If a configuration file is used (`has_file`), they are ignored with
    /// a notice, as in Go kube-vip.
    pub(super) fn add_to(&self, overrides: &mut Overrides, has_file: bool) {
        for (name, key, text) in self.given() {
            let key = if has_file { Key::Nothing("has no effect with --config") } else { key };
            overrides.add(name, key, &text);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.given().is_empty()
    }

    /// Fills unset flags with the values of Go kube-vip's sample.
    pub(super) fn or_sample(mut self) -> Self {
        set_default(&mut self.interface, "eth0");
        if self.address.is_none() {
            set_default(&mut self.vip, "192.168.0.100");
        }
        set_default(&mut self.arp, "true");

        set_default(&mut self.local_peer, "server1:192.168.0.1:10000");
        let is_single_node = self.single_node.as_deref().and_then(words::boolean) == Some(true);
        if self.remote_peers.is_empty() && !is_single_node {
            self.remote_peers =
                ["server2:192.168.0.2:10000", "server3:192.168.0.3:10000"].map(Into::into).into();
        }

        if self.lb_backends.is_empty() {
            self.lb_backends = ["192.168.0.1:6444", "192.168.0.2:6444"].map(Into::into).into();
        }
        set_default(&mut self.lb_name, "Example Load Balancer");
        set_default(&mut self.lb_type, "tcp");
        set_default(&mut self.lb_port, "8080");
        set_default(&mut self.lb_bind_to_vip, "true");
        self
    }
}

/// Appends `--NAME=true` to the flags of `kube-vip manager`.
pub(super) fn enable_flag(flags: &mut settings::Flags, name: &str) {
    flags.0.push((name.to_owned(), "true".to_owned()));
}

/// The source of a plain host's configuration: the file at `path`, overridden by this process's environment variables.
pub(super) fn file_with_environment(path: PathBuf) -> Origin {
    let mut overrides = Overrides::default();
    overrides.add_variables(|name| std::env::var(name).ok());
    Origin { file: Some(path), given: overrides }
}

fn set_default(flag: &mut Option<String>, default: &str) {
    flag.get_or_insert_with(|| default.to_owned());
}

impl MonitoringFlags {
    /// Converts to the manager's flags of the same names.
    pub(super) fn to_manager_flags(&self) -> settings::Words {
        let flags = [
            ("prometheusHTTPServer", &self.prometheus_server),
            ("healthCheckPort", &self.health_check_port),
        ];
        flags
            .into_iter()
            .filter_map(|(name, text)| Some((name.to_owned(), text.clone()?)))
            .collect()
    }

    /// Adds the metrics and health check flags to `overrides`.
    pub(super) fn add_to(&self, overrides: &mut Overrides) {
        for (name, key, text) in [
            ("--prometheusHTTPServer", "prometheusServer", &self.prometheus_server),
            ("--healthCheckPort", "healthCheckPort", &self.health_check_port),
        ] {
            overrides.add(name, Key::Text(key), text.as_deref().unwrap_or_default());
        }
    }
}

impl ClusterFlags {
    /// Converts `--kubeConfig` to the manager's `--k8sConfigPath`.
    pub(super) fn to_manager_flags(&self) -> settings::Words {
        match &self.kube_config {
            Some(file) => vec![("k8sConfigPath".to_owned(), file.clone())],
            None => Vec::new(),
        }
    }

    /// Whether the owner is elected by a Lease.
    pub(super) fn uses_leader_election(&self) -> bool {
        self.leader_election.as_deref().and_then(words::boolean).unwrap_or(false)
    }

    /// Records the Kubernetes flags that are set. They have no effect on a plain host, so this only leads to a notice
    /// for each.
    pub(super) fn add_to(&self, overrides: &mut Overrides) {
        // This key sets nothing in the configuration. Its text goes into the notice.
        let ignored = Key::Nothing("needs `kube-vip manager`; plain hosts use a quorum");
        for (name, text) in [
            ("--kubeConfig", &self.kube_config),
            ("--inCluster", &self.in_cluster),
            ("--leaderElection", &self.leader_election),
        ] {
            let Some(text) = text.as_deref() else { continue };
            let is_off = matches!(text, "false" | "0" | "f");
            if !is_off {
                overrides.add(name, ignored, text);
            }
        }
    }
}
