//! Converts resolved settings to a typed [`Manager`], collecting all validation errors.

mod election;
mod network;
mod routing;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use kube_vip_types::services::Name;

use super::manager::{
    Balancer, Class, ControlPlane, DnsMode, ElectionBackend, HealthCheck, Kubernetes, Lease,
    LinkDownPolicy, Manager, Mode, Services,
};
use super::resolve::{Origin, Problem, Settings};
use crate::config::rules::MIN_HEALTH_PORT;
use crate::config::{Forwarding, VipInterface, XdpMode};
use crate::text::hosts::listen_address;
use crate::text::{host_name, looks_like_a_name, quote, words};

impl Settings {
    /// Validates the settings and converts them to typed form.
    ///
    /// # Errors
    /// Lists every invalid, conflicting or unsupported setting.
    pub fn manager(&self) -> Result<Manager, Vec<Problem>> {
        let mut reader = Reader { settings: self, problems: self.problems.clone() };
        let manager = reader.manager();
        if reader.problems.is_empty() { Ok(manager) } else { Err(reader.problems) }
    }

    pub(crate) fn allocates(&self) -> bool {
        self.is_on("pools_enable") || self.is_on("metallb_enable")
    }

    /// The log level, if set explicitly.
    pub fn log_level(&self) -> Option<&'static str> {
        let value = self.value("vip_loglevel");
        if value.origin == Origin::Default {
            return None;
        }

        // The numbers are those of Go's `slog`: -4 is debug, 0 info, 4 warn and 8 error.
        Some(match self.number::<i64>("vip_loglevel") {
            ..0 => "debug",
            // No number means warn here, because 4 meant info in Go kube-vip before v0.8.10.
            0..8 => "info",
            _ => "error",
        })
    }

    /// The instance name. The default depends on the role, because unnamed control plane and Service agents often
    /// share a node.
    pub fn instance(&self) -> &str {
        match self.text("instance_name") {
            "" if self.is_on("svc_enable") => "default",
            "" => "control-plane",
            name => name,
        }
    }
}

struct Reader<'a> {
    settings: &'a Settings,
    problems: Vec<Problem>,
}

impl Reader<'_> {
    /// Converts all settings of `kube-vip manager` to typed form. Errors are collected in `self.problems`, and the
    /// result is usable only if there are none.
    fn manager(&mut self) -> Manager {
        self.problems.extend(self.settings.unfinished());

        let settings = self.settings;
        let mode = self.mode();
        let control_plane = settings.is_on("cp_enable").then(|| self.control_plane(mode));

        // With both ARP and BGP, the control plane uses ARP and the Services use BGP.
        let has_bgp = settings.is_on("bgp_enable") && matches!(mode, Mode::Arp | Mode::Bgp);
        let services_mode = if has_bgp { Mode::Bgp } else { mode };

        // Services need Kubernetes Leases, so other elections disable them.
        let uses_leases =
            control_plane.as_ref().is_none_or(|plane| plane.agreement == ElectionBackend::Lease);
        let services =
            (settings.is_on("svc_enable") && uses_leases).then(|| self.services(services_mode));

        self.validate_features(mode, control_plane.as_ref(), services.as_ref());
        self.validate_lease_timers();

        let prometheus_server = self.prometheus_server();
        Manager {
            node: self.node_name(),
            instance: self.instance(),
            mode,
            bgp: has_bgp.then(|| self.bgp()),
            table: (mode == Mode::RoutingTable).then(|| self.table()),
            wireguard_namespace: (mode == Mode::WireGuard)
                .then(|| settings.text("cp_namespace").into()),
            attaches: has_bgp && settings.is_on("bgp_attach_ip_to_interface"),
            global_scope: settings.is_on("vip_interfaceloglobal"),
            interface: self.non_empty("vip_interface"),
            unlinked: self.link_down_policy(),
            dns_mode: self.dns_mode(),
            dhcp: self.dhcp(),
            keeps_address: settings.is_on("vip_preserve_on_leadership_loss"),
            strict_lease: settings.is_on("vip_strictlease"),
            keeps_data_plane: settings.is_on("vip_keeponexit"),
            conflict_detection: settings.is_on("vip_conflictdetection"),
            outlier_detection: settings.is_on("vip_outlierdetection"),
            cgroup_root: self.non_empty("vip_cgrouproot").map(PathBuf::from),
            xdp_mode: self.xdp_mode(),
            label_node: settings.is_on("enable_node_labeling"),
            announce_interval: self.announce_interval(),
            kubernetes: Kubernetes {
                config: settings.text("k8s_config_file").into(),
                address: self.non_empty("kubernetes_addr"),
                detect: settings.is_on("cp_detect"),
            },
            peer_port: self.peer_port(services.is_some()),
            prometheus_server,
            prometheus_details: settings.is_on("prometheus_details"),
            health_check_port: self.health_check_port(prometheus_server),
            preferred_node: control_plane.as_ref().and_then(|plane| self.preferred_node(plane)),
            control_plane,
            services,
        }
    }

    /// Reports an error if neither the control plane nor Services are enabled, or if MetalLB compatibility is enabled
    /// outside ARP mode.
    fn validate_features(
        &mut self,
        mode: Mode,
        control_plane: Option<&ControlPlane>,
        services: Option<&Services>,
    ) {
        if services.is_some_and(|services| services.metallb.is_some()) && mode != Mode::Arp {
            self.refuse(
                "metallb_enable",
                "needs vip_arp; MetalLB's objects decide which addresses use BGP",
            );
        }
        if control_plane.is_none() && services.is_none() {
            self.refuse("cp_enable", "no feature is enabled; set --controlplane or --services");
        }
    }

    fn refuse(&mut self, name: &str, message: impl Into<String>) {
        let place = self.settings.value(name).place();
        self.problems.push(Problem { place, message: message.into() });
    }

    fn non_empty(&self, name: &str) -> Option<String> {
        Some(self.settings.text(name).to_owned()).filter(|text| !text.is_empty())
    }

    fn seconds(&self, name: &str) -> Duration {
        Duration::from_secs(self.settings.number(name))
    }

    fn non_zero_seconds(&self, name: &str) -> Option<Duration> {
        let duration = self.seconds(name);
        (!duration.is_zero()).then_some(duration)
    }

    fn node_name(&self) -> String {
        self.non_empty("vip_nodename").unwrap_or_else(host_name).to_lowercase()
    }

    fn announce_interval(&self) -> Duration {
        let milliseconds: u64 = self.settings.number("vip_arpRate");
        Duration::from_millis(if milliseconds < 500 { 3000 } else { milliseconds })
    }

    /// Reads what happens when the VIP's interface is down: how long the owner waits before giving up the VIP, and
    /// whether an interface that is not up is tolerated.
    fn link_down_policy(&self) -> LinkDownPolicy {
        let waits = self.settings.is_on("vip_loseleadership");
        let timeout = self.seconds("vip_loseleadership_timeout_seconds");
        LinkDownPolicy {
            patience: if waits { timeout } else { Duration::ZERO },
            alone: self.settings.is_on("vip_allow_interface_not_up"),
        }
    }

    fn dns_mode(&self) -> DnsMode {
        match self.settings.text("dns_mode") {
            "ipv4" => DnsMode::Ipv4,
            "ipv6" => DnsMode::Ipv6,
            "dual" => DnsMode::Dual,
            _ => DnsMode::First,
        }
    }

    fn xdp_mode(&self) -> XdpMode {
        let word = self.settings.text("vip_xdpmode");
        XdpMode::ALL
            .iter()
            .find(|(known, _)| *known == word)
            .map_or(XdpMode::Auto, |(_, mode)| *mode)
    }

    /// The enabled announcement mode. After a reported error, the result only lets validation continue.
    fn mode(&mut self) -> Mode {
        let modes = [
            ("vip_arp", Mode::Arp),
            ("bgp_enable", Mode::Bgp),
            ("vip_routingtable", Mode::RoutingTable),
            ("vip_wireguard", Mode::WireGuard),
        ];
        let enabled = modes.into_iter().filter(|(name, _)| self.settings.is_on(name));

        match enabled.collect::<Vec<_>>()[..] {
            [(_, mode)] => mode,
            // This is the only valid pair: Services may use BGP beside ARP.
            [(_, Mode::Arp), (_, Mode::Bgp)] if self.settings.is_on("svc_enable") => Mode::Arp,
            [] => {
                let message = "no announcement mode is enabled; set --arp, --bgp, --table or \
                               --wireguard";
                self.refuse("vip_arp", message);
                Mode::Arp
            }
            [(one, mode), (other, _), ..] => {
                self.refuse(other, format!("conflicts with {one}; enable only one mode"));
                mode
            }
        }
    }

    /// Validates and returns the instance name, which separates agents on one node.
    fn instance(&mut self) -> String {
        let name = self.settings.instance().to_owned();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if name.len() > 243 || !name.chars().all(is_allowed) {
            let message = "must be up to 243 letters, digits, dots, dashes and underscores";
            self.refuse("instance_name", message);
        }
        name
    }

    fn prometheus_server(&mut self) -> Option<SocketAddr> {
        let text = self.non_empty("prometheus_server")?;
        let address = listen_address(&text);
        if address.is_none() {
            let shown = quote(&text);
            let message = format!("{shown} is invalid: expected IP:PORT or :PORT, e.g. :2112");
            self.refuse("prometheus_server", message);
        }
        address
    }

    /// Reads the port of the health endpoint; 0 disables it. It must differ from the port of `prometheus`, the metrics
    /// server.
    fn health_check_port(&mut self, prometheus: Option<SocketAddr>) -> Option<u16> {
        let name = "health_check_port";
        let port = Some(self.settings.number::<u16>(name)).filter(|port| *port > 0)?;
        if u32::from(port) < MIN_HEALTH_PORT {
            self.refuse(name, format!("{port} is too low: the minimum is {MIN_HEALTH_PORT}"));
        }
        if prometheus.is_some_and(|server| server.port() == port) {
            self.refuse(name, "conflicts with prometheus_server, which serves the same endpoints");
        }
        Some(port)
    }

    /// The port for traffic between agents. An agent that serves Services defaults to the next higher one, because it
    /// often shares a node with a control plane agent.
    fn peer_port(&self, serves_services: bool) -> u16 {
        let port: u16 = self.settings.number("vip_peerport");
        let is_explicit = self.settings.value("vip_peerport").origin != Origin::Default;
        if serves_services && !is_explicit { port + 1 } else { port }
    }

    /// Whether one elected node announces the control plane's VIP, rather than all nodes.
    ///
    /// As in Go kube-vip, ARP always elects, BGP on request, and routing table mode never. An election type other than
    /// `kubernetes`, such as Raft or etcd, implies an election.
    fn elects_control_plane(&self) -> bool {
        let settings = self.settings;
        let is_routed = settings.is_on("bgp_enable") || settings.is_on("vip_routingtable");
        let is_on_link = !is_routed || settings.is_on("vip_arp");
        let elects_for_bgp = settings.is_on("bgp_enable") && settings.is_on("vip_leaderelection");
        let has_own_election = settings.text("vip_leaderelectiontype") != "kubernetes";
        is_on_link || elects_for_bgp || has_own_election
    }

    /// Reads the settings of the control plane's VIP: its addresses, its election, and whether and how connections are
    /// balanced across the API servers.
    fn control_plane(&mut self, mode: Mode) -> ControlPlane {
        let settings = self.settings;
        let (vips, names) = self.vips();
        let agreement = self.election(mode, &vips);
        let needs_balancer = match &agreement {
            ElectionBackend::Lease | ElectionBackend::Vrrp(_) => {
                settings.is_on("lb_enable") || mode == Mode::WireGuard
            }
            // The Raft-elected owner's own API server may be down.
            ElectionBackend::Raft(_) => true,
            // etcd provides no node list to balance across.
            ElectionBackend::Etcd(_) => false,
        };

        ControlPlane {
            announce: mode.announce(),
            elected: self.elects_control_plane(),
            ddns: self.ddns(mode, &names),
            vips,
            names,
            port: settings.number("port"),
            lease: self.lease("vip_leasename", settings.text("vip_leaseannotations")),
            agreement,
            balancer: needs_balancer.then(|| self.balancer()),
            health: self.health(),
        }
    }

    /// Splits the configured VIPs into IP addresses and DNS names.
    fn vips(&mut self) -> (Vec<IpAddr>, Vec<String>) {
        let name = if self.settings.text("address").is_empty() { "vip_address" } else { "address" };
        let mut vips: Vec<IpAddr> = Vec::new();
        let mut names = Vec::new();

        for word in words::list(self.settings.text(name)) {
            match word.parse::<IpAddr>() {
                Ok(vip) if vip.is_unspecified() => {
                    self.refuse(name, "to get the VIP by DHCP, use a DNS name and set vip_ddns");
                }
                Ok(vip) if vips.contains(&vip) => {
                    self.refuse(name, format!("{vip} is listed twice; remove one"));
                }
                Ok(vip) => vips.push(vip),
                Err(_) if looks_like_a_name(word) => names.push(word.to_owned()),
                Err(_) => {
                    let message =
                        format!("{} is invalid: expected an IP address or DNS name", quote(word));
                    self.refuse(name, message);
                }
            }
        }

        if self.settings.text(name).is_empty() {
            self.refuse("address", "missing; set the virtual IP of the control plane");
        }
        self.validate_subnet();
        (vips, names)
    }

    /// Validates `vip_subnet`, although VIPs are always assigned as /32 or /128.
    fn validate_subnet(&mut self) {
        let mut lengths = words::list(self.settings.text("vip_subnet"));
        if let Some(word) = lengths.find(|word| *word != "auto" && !is_prefix_length(word)) {
            let message = format!("{} is invalid: expected a prefix length, like 32", quote(word));
            self.refuse("vip_subnet", message);
        }
    }

    /// Reads the Lease that `setting` names, with the common timers. `annotations` is a JSON object, or empty.
    fn lease(&mut self, setting: &str, annotations: &str) -> Lease {
        let settings = self.settings;
        let text = settings.text(setting);
        let (namespace, name) = match text.split_once('/') {
            Some((namespace, name)) => (Some(namespace.to_owned()), name),
            None => (None, text),
        };

        let lease = Lease {
            namespace,
            fallback_namespace: settings.text("cp_namespace").to_owned(),
            name: name.to_owned(),
            duration: self.seconds("vip_leaseduration"),
            renew_deadline: self.seconds("vip_renewdeadline"),
            retry_period: self.seconds("vip_retryperiod"),
            annotations: serde_json::from_str(annotations).unwrap_or_default(),
        };

        if name.is_empty() || lease.namespace.as_ref().is_some_and(String::is_empty) {
            let message = format!("{} is invalid: expected NAME or NAMESPACE/NAME", quote(text));
            self.refuse(setting, message);
        }
        lease
    }

    /// Validates the Lease timers: an owner must have time to retry, and must give up before others take over.
    fn validate_lease_timers(&mut self) {
        let lease: u64 = self.settings.number("vip_leaseduration");
        let renew: u64 = self.settings.number("vip_renewdeadline");
        let retry: u64 = self.settings.number("vip_retryperiod");

        if retry == 0 {
            self.refuse("vip_retryperiod", "must be at least 1 second");
        }
        // Retries have up to 20% jitter.
        if renew * 5 <= retry * 6 {
            let message = format!("{renew} s must be more than 1.2 × vip_retryperiod, {retry} s");
            self.refuse("vip_renewdeadline", message);
        }
        if lease <= renew {
            let message = format!("{lease} s must be more than vip_renewdeadline, {renew} s");
            self.refuse("vip_leaseduration", message);
        }
    }

    /// Reads the settings of the load balancer in front of the API servers. Its health checks run every 5 seconds by
    /// default.
    fn balancer(&mut self) -> Balancer {
        let interval = self
            .non_zero_seconds("backend_health_check_interval")
            .unwrap_or(Duration::from_secs(5));
        let forwarding = forwarding(self.settings.text("lb_fwdmethod")).unwrap_or_default();
        Balancer { port: self.settings.number("lb_port"), forwarding, interval }
    }

    /// Reads the HTTP health check of the control plane; `None` if no URL is set.
    fn health(&mut self) -> Option<HealthCheck> {
        let name = "control_plane_health_check_address";
        let url = self.non_empty(name)?;
        if !["http://", "https://"].iter().any(|scheme| url.starts_with(scheme)) {
            let message = format!(
                "{} is invalid: expected a URL starting with http:// or https://",
                quote(&url)
            );
            self.refuse(name, message);
        }

        Some(HealthCheck {
            url,
            period: self.seconds("control_plane_health_check_period_seconds"),
            timeout: self.seconds("control_plane_health_check_timeout_seconds"),
            failures: self.settings.number("control_plane_health_check_failure_threshold"),
            ca: self.non_empty("control_plane_health_check_ca_path").map(PathBuf::from),
        })
    }

    /// Reads a comma-separated list; `None` if it is empty.
    fn names(&self, name: &str) -> Option<Vec<String>> {
        let names: Vec<String> = words::list(self.settings.text(name)).map(str::to_owned).collect();
        (!names.is_empty()).then_some(names)
    }

    /// Parses the setting `name` as a list of CIDRs, and reports the invalid ones. Returns `None` if the setting gives
    /// no list.
    fn networks(&mut self, name: &str) -> Option<Vec<IpNet>> {
        let mut networks = Vec::new();
        for word in self.names(name)? {
            match words::network(&word) {
                Some(network) => networks.push(network),
                None => {
                    let message =
                        format!("{} is invalid: expected a CIDR, e.g. 10.0.0.0/24", quote(&word));
                    self.refuse(name, message);
                }
            }
        }
        Some(networks)
    }

    /// Reads the settings for LoadBalancer Services, whose VIPs are announced in the given `mode`.
    fn services(&mut self, mode: Mode) -> Services {
        let settings = self.settings;
        // WireGuard needs an election per Service, because with `externalTrafficPolicy: Local` a tunnel must be on a
        // node with the Service's Pods.
        let elect_each = settings.is_on("svc_election") || mode == Mode::WireGuard;
        // As in Go kube-vip, all nodes announce routed addresses, except in table mode with leader election.
        let elected = !mode.is_routed()
            || (mode == Mode::RoutingTable && settings.is_on("vip_leaderelection"));

        Services {
            announce: mode.announce(),
            elected,
            lease: self.lease("svc_leasename", ""),
            leases: if elect_each || !elected { 1 } else { settings.number("svc_leases") },
            elect_each,
            elect_on_demand: settings.is_on("per_service_election_on_demand"),
            namespace: self.non_empty("svc_namespace"),
            interface: VipInterface::read(settings.text("vip_servicesinterface")),
            networks: self.networks("svc_allowed_networks"),
            interfaces: self.names("svc_allowed_interfaces"),
            guards: settings.is_on("enable_service_security"),
            announce_only: settings.is_on("svc_announce_only"),
            allow_without_endpoints: settings.is_on("svc_allow_without_endpoints"),
            writes: !settings.is_on("disable_service_updates"),
            class: Class {
                name: settings.text("lb_class_name").to_owned(),
                required: settings.is_on("lb_class_only"),
                legacy: settings.is_on("lb_class_legacy_handling"),
            },
            dhcp_limit: self.dhcp_limit(),
            upnp: settings.is_on("enable_upnp"),
            egress: self.egress(),
            mirror: self.non_empty("mirror_dest_interface"),
            prefixes: self.prefixes(),
            metallb: settings
                .is_on("metallb_enable")
                .then(|| settings.text("metallb_namespace").to_owned()),
            pools: settings.allocates().then(|| Name {
                namespace: settings.text("KUBEVIP_NAMESPACE").into(),
                name: settings.text("KUBEVIP_CONFIG_MAP").into(),
            }),
        }
    }
}

fn is_prefix_length(word: &str) -> bool {
    word.trim_start_matches('/').parse::<u8>().is_ok_and(|length| length <= 128)
}

/// Parses Go kube-vip's `lb_fwdmethod`.
pub(super) fn forwarding(word: &str) -> Option<Forwarding> {
    // `local` is the default in Go-generated manifests, where it does not mean local backends only.
    if word == "local" {
        return Some(Forwarding::Auto);
    }
    let known = Forwarding::ALL.iter().find(|(known, _)| known.eq_ignore_ascii_case(word));
    known.map(|(_, method)| *method)
}

#[cfg(test)]
mod tests {
    use super::XdpMode;
    use crate::settings::resolve;

    #[test]
    fn every_xdp_mode_is_accepted_and_nothing_else() {
        let read = |word: &str| {
            let variables = [("vip_arp", "1"), ("svc_enable", "1"), ("vip_xdpmode", word)];
            let variables = variables.iter().map(|(name, it)| ((*name).into(), (*it).into()));
            resolve(&Vec::new(), &variables.collect(), None).manager().ok().map(|it| it.xdp_mode)
        };
        for (word, mode) in XdpMode::ALL {
            assert_eq!(read(word), Some(mode));
        }
        assert_eq!(read("offload"), None);
    }
}
