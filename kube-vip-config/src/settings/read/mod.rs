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
        let manager = reader.read_manager();
        if reader.problems.is_empty() { Ok(manager) } else { Err(reader.problems) }
    }

    /// Whether the agents allocate addresses to Services, from their own pools or from MetalLB's.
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
            // This includes 4, which meant info in Go kube-vip before v0.8.10. The level warn cannot be selected.
            0..8 => "info",
            _ => "error",
        })
    }

    /// The instance name, which separates agents on one host. The default depends on whether the agent handles
    /// Services, because such an agent often shares a node with one for the control plane.
    pub fn instance(&self) -> &str {
        match self.text("instance_name") {
            "" if self.is_on("svc_enable") => "default",
            "" => "control-plane",
            name => name,
        }
    }
}

/// Converts settings to typed form. Its `read_` methods record errors in `problems` and carry on, so that the user sees
/// all errors at once.
struct Reader<'a> {
    settings: &'a Settings,
    problems: Vec<Problem>,
}

impl Reader<'_> {
    /// Converts all settings of `kube-vip manager` to typed form. Errors are collected in `self.problems`, and the
    /// result is usable only if there are none.
    fn read_manager(&mut self) -> Manager {
        let settings = self.settings;
        // `unfinished` returns an error for each enabled setting that is not supported.
        let unsupported_settings = settings.unfinished();
        self.problems.extend(unsupported_settings);

        let mode = self.read_mode();
        let control_plane = settings.is_on("cp_enable").then(|| self.read_control_plane(mode));

        // With both ARP and BGP, the control plane uses ARP and the Services use BGP.
        let has_bgp = settings.is_on("bgp_enable") && matches!(mode, Mode::Arp | Mode::Bgp);
        let services_mode = if has_bgp { Mode::Bgp } else { mode };
        let services =
            self.serves_services(control_plane.as_ref()).then(|| self.read_services(services_mode));

        self.validate_enabled_features(mode, control_plane.as_ref(), services.as_ref());
        self.validate_lease_timers();

        let attaches_bgp_vips_to_interface =
            has_bgp && settings.is_on("bgp_attach_ip_to_interface");
        let prometheus_server = self.read_prometheus_server();
        Manager {
            node: self.node_name(),
            instance: self.read_instance(),
            mode,
            bgp: has_bgp.then(|| self.read_bgp()),
            table: (mode == Mode::RoutingTable).then(|| self.read_routing_table()),
            wireguard_namespace: (mode == Mode::WireGuard)
                .then(|| settings.text("cp_namespace").into()),
            attaches: attaches_bgp_vips_to_interface,
            global_scope: settings.is_on("vip_interfaceloglobal"),
            interface: self.non_empty_text("vip_interface"),
            // `unlinked` is the policy for owning VIPs while the interface is down.
            unlinked: self.link_down_policy(),
            dns_mode: self.dns_mode(),
            dhcp: self.dhcp(),
            keeps_address: settings.is_on("vip_preserve_on_leadership_loss"),
            strict_lease: settings.is_on("vip_strictlease"),
            keeps_data_plane: settings.is_on("vip_keeponexit"),
            conflict_detection: settings.is_on("vip_conflictdetection"),
            outlier_detection: settings.is_on("vip_outlierdetection"),
            cgroup_root: self.non_empty_text("vip_cgrouproot").map(PathBuf::from),
            xdp_mode: self.xdp_mode(),
            label_node: settings.is_on("enable_node_labeling"),
            announce_interval: self.announce_interval(),
            kubernetes: self.kubernetes_client(),
            peer_port: self.peer_port(services.is_some()),
            prometheus_server,
            prometheus_details: settings.is_on("prometheus_details"),
            health_check_port: self.read_health_check_port(prometheus_server),
            preferred_node: control_plane
                .as_ref()
                .and_then(|plane| self.read_preferred_node(plane)),
            control_plane,
            services,
        }
    }

    /// Whether this agent serves Services. They must be enabled, and since they need Kubernetes Leases, the control
    /// plane must not use another kind of election.
    fn serves_services(&self, control_plane: Option<&ControlPlane>) -> bool {
        let elects_by_lease =
            control_plane.is_none_or(|plane| plane.agreement == ElectionBackend::Lease);
        self.settings.is_on("svc_enable") && elects_by_lease
    }

    /// The settings for reaching the Kubernetes API server.
    fn kubernetes_client(&self) -> Kubernetes {
        Kubernetes {
            config: self.settings.text("k8s_config_file").into(),
            address: self.non_empty_text("kubernetes_addr"),
            detect: self.settings.is_on("cp_detect"),
        }
    }

    /// Records an error if neither the control plane nor Services are enabled, or if MetalLB compatibility is enabled
    /// outside ARP mode.
    fn validate_enabled_features(
        &mut self,
        mode: Mode,
        control_plane: Option<&ControlPlane>,
        services: Option<&Services>,
    ) {
        if services.is_some_and(|services| services.metallb.is_some()) && mode != Mode::Arp {
            self.record_error(
                "metallb_enable",
                "needs vip_arp; MetalLB's objects decide which addresses use BGP",
            );
        }
        if control_plane.is_none() && services.is_none() {
            self.record_error(
                "cp_enable",
                "no feature is enabled; set --controlplane or --services",
            );
        }
    }

    /// Records an error in the setting `name`, at the flag, variable or file line that has set it.
    fn record_error(&mut self, name: &str, message: impl Into<String>) {
        let place = self.settings.value(name).place();
        self.problems.push(Problem { place, message: message.into() });
    }

    fn non_empty_text(&self, name: &str) -> Option<String> {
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
        self.non_empty_text("vip_nodename").unwrap_or_else(host_name).to_lowercase()
    }

    /// The time between gratuitous ARP announcements. A `vip_arpRate` below 500 ms selects the default of 3 s.
    fn announce_interval(&self) -> Duration {
        let milliseconds: u64 = self.settings.number("vip_arpRate");
        Duration::from_millis(if milliseconds < 500 { 3000 } else { milliseconds })
    }

    /// Reads what happens when the VIP's interface is down: how long the owner waits before giving up the VIP, and
    /// whether an interface that is not up is tolerated.
    fn link_down_policy(&self) -> LinkDownPolicy {
        let has_grace_period = self.settings.is_on("vip_loseleadership");
        let timeout = self.seconds("vip_loseleadership_timeout_seconds");
        let grace_period = if has_grace_period { timeout } else { Duration::ZERO };
        let takes_unowned_vips_while_down = self.settings.is_on("vip_allow_interface_not_up");
        LinkDownPolicy { patience: grace_period, alone: takes_unowned_vips_while_down }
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
        let configured = self.settings.text("vip_xdpmode");
        for (name, mode) in XdpMode::ALL {
            if name == configured {
                return mode;
            }
        }
        XdpMode::Auto
    }

    /// Reads how VIPs are announced. If no mode or conflicting modes are enabled, records an error and returns some
    /// mode, so that validation can continue.
    fn read_mode(&mut self) -> Mode {
        let modes_by_setting = [
            ("vip_arp", Mode::Arp),
            ("bgp_enable", Mode::Bgp),
            ("vip_routingtable", Mode::RoutingTable),
            ("vip_wireguard", Mode::WireGuard),
        ];
        let enabled: Vec<(&str, Mode)> =
            modes_by_setting.into_iter().filter(|(name, _)| self.settings.is_on(name)).collect();

        match enabled[..] {
            [(_, mode)] => mode,
            // This is the only valid pair: Services may use BGP beside ARP.
            [(_, Mode::Arp), (_, Mode::Bgp)] if self.settings.is_on("svc_enable") => Mode::Arp,
            [] => {
                let message = "no announcement mode is enabled; set --arp, --bgp, --table or \
                               --wireguard";
                self.record_error("vip_arp", message);
                Mode::Arp
            }
            [(first_setting, first_mode), (second_setting, _), ..] => {
                let message = format!("conflicts with {first_setting}; enable only one mode");
                self.record_error(second_setting, message);
                first_mode
            }
        }
    }

    /// Validates and returns the instance name, which separates agents on one node.
    fn read_instance(&mut self) -> String {
        let name = self.settings.instance().to_owned();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        if name.len() > 243 || !name.chars().all(is_allowed) {
            let message = "must be up to 243 letters, digits, dots, dashes and underscores";
            self.record_error("instance_name", message);
        }
        name
    }

    /// Reads the listen address of the metrics server; `None` if it is empty, or invalid, which is recorded as an
    /// error.
    fn read_prometheus_server(&mut self) -> Option<SocketAddr> {
        let text = self.non_empty_text("prometheus_server")?;
        let address = listen_address(&text);
        if address.is_none() {
            let shown = quote(&text);
            let message = format!("{shown} is invalid: expected IP:PORT or :PORT, e.g. :2112");
            self.record_error("prometheus_server", message);
        }
        address
    }

    /// Reads the port of the health endpoint; 0 disables it. It must differ from the port of `prometheus`, the metrics
    /// server.
    fn read_health_check_port(&mut self, prometheus: Option<SocketAddr>) -> Option<u16> {
        let name = "health_check_port";
        let port: u16 = self.settings.number(name);
        if port == 0 {
            return None;
        }

        if u32::from(port) < MIN_HEALTH_PORT {
            self.record_error(name, format!("{port} is too low: the minimum is {MIN_HEALTH_PORT}"));
        }
        if prometheus.is_some_and(|server| server.port() == port) {
            self.record_error(
                name,
                "conflicts with prometheus_server, which serves the same endpoints",
            );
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
    /// As in Go kube-vip, a VIP that is not routed always has an election, one in BGP mode on request, and one in
    /// routing table mode never. Choosing Raft, etcd or VRRP implies an election in any mode.
    fn elects_control_plane(&self) -> bool {
        let settings = self.settings;
        let has_routing = settings.is_on("bgp_enable") || settings.is_on("vip_routingtable");
        // If ARP is enabled beside BGP, the control plane uses ARP.
        let is_routed = has_routing && !settings.is_on("vip_arp");

        let elects_for_bgp = settings.is_on("bgp_enable") && settings.is_on("vip_leaderelection");
        let elects_without_lease = settings.text("vip_leaderelectiontype") != "kubernetes";
        !is_routed || elects_for_bgp || elects_without_lease
    }

    /// Reads the settings of the control plane's VIP: its addresses, its election, and whether and how connections are
    /// balanced across the API servers.
    fn read_control_plane(&mut self, mode: Mode) -> ControlPlane {
        let settings = self.settings;
        let (vips, dns_names) = self.read_vips();
        let election = self.read_election(mode, &vips);

        let needs_balancer = match &election {
            ElectionBackend::Lease | ElectionBackend::Vrrp(_) => {
                settings.is_on("lb_enable") || mode == Mode::WireGuard
            }
            // Raft may elect a node whose own API server is down, so connections must be able to reach the others.
            ElectionBackend::Raft(_) => true,
            // etcd provides no node list to balance across.
            ElectionBackend::Etcd(_) => false,
        };

        ControlPlane {
            announce: mode.announce(),
            elected: self.elects_control_plane(),
            ddns: self.read_ddns(mode, &dns_names),
            vips,
            names: dns_names,
            port: settings.number("port"),
            lease: self.read_lease("vip_leasename", settings.text("vip_leaseannotations")),
            agreement: election,
            balancer: needs_balancer.then(|| self.balancer()),
            health: self.read_health_check(),
        }
    }

    /// Reads the control plane's VIPs from `address`, or from its older name `vip_address`, and returns the IP
    /// addresses and the DNS names. Records an error for each invalid entry, and validates `vip_subnet` too.
    fn read_vips(&mut self) -> (Vec<IpAddr>, Vec<String>) {
        let setting =
            if self.settings.text("address").is_empty() { "vip_address" } else { "address" };
        let text = self.settings.text(setting);

        let mut vips: Vec<IpAddr> = Vec::new();
        let mut dns_names = Vec::new();
        for word in words::list(text) {
            match word.parse::<IpAddr>() {
                Ok(vip) if vip.is_unspecified() => {
                    self.record_error(
                        setting,
                        "to get the VIP by DHCP, use a DNS name and set vip_ddns",
                    );
                }
                Ok(vip) if vips.contains(&vip) => {
                    self.record_error(setting, format!("{vip} is listed twice; remove one"));
                }
                Ok(vip) => vips.push(vip),
                Err(_) if looks_like_a_name(word) => dns_names.push(word.to_owned()),
                Err(_) => {
                    let message =
                        format!("{} is invalid: expected an IP address or DNS name", quote(word));
                    self.record_error(setting, message);
                }
            }
        }

        if text.is_empty() {
            self.record_error("address", "missing; set the virtual IP of the control plane");
        }
        self.validate_subnet();
        (vips, dns_names)
    }

    /// Records an error for the first entry of `vip_subnet` that is neither a prefix length nor `auto`.
    fn validate_subnet(&mut self) {
        let mut lengths = words::list(self.settings.text("vip_subnet"));
        if let Some(word) = lengths.find(|word| *word != "auto" && !is_prefix_length(word)) {
            let message = format!("{} is invalid: expected a prefix length, like 32", quote(word));
            self.record_error("vip_subnet", message);
        }
    }

    /// Reads the Lease that `setting` names as `NAME` or `NAMESPACE/NAME`, with the timers that all Leases share.
    /// `annotations` is a JSON object, or empty.
    fn read_lease(&mut self, setting: &str, annotations: &str) -> Lease {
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
            self.record_error(setting, message);
        }
        lease
    }

    /// Validates the Lease timers: an owner must have time to retry, and must give up before others take over.
    fn validate_lease_timers(&mut self) {
        let duration: u64 = self.settings.number("vip_leaseduration");
        let renew_deadline: u64 = self.settings.number("vip_renewdeadline");
        let retry_period: u64 = self.settings.number("vip_retryperiod");

        if retry_period == 0 {
            self.record_error("vip_retryperiod", "must be at least 1 second");
        }

        // Retries have up to 20% jitter, so the deadline must exceed 6/5 of the retry period.
        if renew_deadline * 5 <= retry_period * 6 {
            let message = format!(
                "{renew_deadline} s must be more than 1.2 × vip_retryperiod, {retry_period} s"
            );
            self.record_error("vip_renewdeadline", message);
        }

        if duration <= renew_deadline {
            let message =
                format!("{duration} s must be more than vip_renewdeadline, {renew_deadline} s");
            self.record_error("vip_leaseduration", message);
        }
    }

    /// Reads the settings of the load balancer in front of the API servers. Its health checks run every 5 seconds by
    /// default.
    fn balancer(&self) -> Balancer {
        let interval = self
            .non_zero_seconds("backend_health_check_interval")
            .unwrap_or(Duration::from_secs(5));
        let forwarding = parse_forwarding(self.settings.text("lb_fwdmethod")).unwrap_or_default();
        Balancer { port: self.settings.number("lb_port"), forwarding, interval }
    }

    /// Reads the HTTP health check of the control plane; `None` if no URL is set.
    fn read_health_check(&mut self) -> Option<HealthCheck> {
        let name = "control_plane_health_check_address";
        let url = self.non_empty_text(name)?;
        if !["http://", "https://"].iter().any(|scheme| url.starts_with(scheme)) {
            let message = format!(
                "{} is invalid: expected a URL starting with http:// or https://",
                quote(&url)
            );
            self.record_error(name, message);
        }

        Some(HealthCheck {
            url,
            period: self.seconds("control_plane_health_check_period_seconds"),
            timeout: self.seconds("control_plane_health_check_timeout_seconds"),
            failures: self.settings.number("control_plane_health_check_failure_threshold"),
            ca: self.non_empty_text("control_plane_health_check_ca_path").map(PathBuf::from),
        })
    }

    /// Reads a comma-separated list; `None` if it is empty.
    fn non_empty_list(&self, name: &str) -> Option<Vec<String>> {
        let names: Vec<String> = words::list(self.settings.text(name)).map(str::to_owned).collect();
        (!names.is_empty()).then_some(names)
    }

    /// Parses the setting `name` as a list of CIDRs, and reports the invalid ones. Returns `None` if the setting gives
    /// no list.
    fn read_networks(&mut self, name: &str) -> Option<Vec<IpNet>> {
        let mut networks = Vec::new();
        for word in self.non_empty_list(name)? {
            match words::network(&word) {
                Some(network) => networks.push(network),
                None => {
                    let message =
                        format!("{} is invalid: expected a CIDR, e.g. 10.0.0.0/24", quote(&word));
                    self.record_error(name, message);
                }
            }
        }
        Some(networks)
    }

    /// Reads the settings for LoadBalancer Services, whose VIPs are announced in the given `mode`.
    fn read_services(&mut self, mode: Mode) -> Services {
        let settings = self.settings;
        // WireGuard needs an election per Service, because with `externalTrafficPolicy: Local` a tunnel must be on a
        // node with the Service's Pods.
        let elect_each = settings.is_on("svc_election") || mode == Mode::WireGuard;
        // As in Go kube-vip, one elected node announces an address that is not routed. All nodes announce a routed one,
        // except in table mode with leader election.
        let has_single_announcer = !mode.is_routed()
            || (mode == Mode::RoutingTable && settings.is_on("vip_leaderelection"));
        // VIPs are spread over several Leases only if all Services share an election.
        let lease_count =
            if has_single_announcer && !elect_each { settings.number("svc_leases") } else { 1 };
        let no_annotations = "";
        let drops_other_ports = settings.is_on("enable_service_security");
        let updates_services = !settings.is_on("disable_service_updates");
        // MetalLB assigns no address to a node, so its users expect none of the node's ports there.
        let protects_node = match settings.value("svc_protect_node").origin {
            Origin::Default => settings.is_on("metallb_enable"),
            _ => settings.is_on("svc_protect_node"),
        };

        Services {
            announce: mode.announce(),
            elected: has_single_announcer,
            // The Lease that all Services share, and the number of Leases over which their VIPs are spread.
            lease: self.read_lease("svc_leasename", no_annotations),
            leases: lease_count,
            elect_each,
            elect_on_demand: settings.is_on("per_service_election_on_demand"),
            namespace: self.non_empty_text("svc_namespace"),
            // The default interface, and the networks and interfaces that a Service may request.
            interface: VipInterface::read(settings.text("vip_servicesinterface")),
            networks: self.read_networks("svc_allowed_networks"),
            interfaces: self.non_empty_list("svc_allowed_interfaces"),
            guards: drops_other_ports,
            protects_node,
            announce_only: settings.is_on("svc_announce_only"),
            allow_without_endpoints: settings.is_on("svc_allow_without_endpoints"),
            writes: updates_services,
            class: self.load_balancer_class(),
            dhcp_limit: self.dhcp_limit(),
            upnp: settings.is_on("enable_upnp"),
            egress: self.read_egress(),
            mirror: self.non_empty_text("mirror_dest_interface"),
            prefixes: self.subnet_prefix_lengths(),
            metallb: settings
                .is_on("metallb_enable")
                .then(|| settings.text("metallb_namespace").to_owned()),
            pools: settings.allocates().then(|| self.pools_config_map()),
        }
    }

    /// The settings that select Services by their `loadBalancerClass`.
    fn load_balancer_class(&self) -> Class {
        Class {
            name: self.settings.text("lb_class_name").to_owned(),
            required: self.settings.is_on("lb_class_only"),
            legacy: self.settings.is_on("lb_class_legacy_handling"),
        }
    }

    /// The name of the ConfigMap with the address pools.
    fn pools_config_map(&self) -> Name {
        Name {
            namespace: self.settings.text("KUBEVIP_NAMESPACE").into(),
            name: self.settings.text("KUBEVIP_CONFIG_MAP").into(),
        }
    }
}

fn is_prefix_length(word: &str) -> bool {
    word.trim_start_matches('/').parse::<u8>().is_ok_and(|length| length <= 128)
}

/// Parses `lb_fwdmethod`, the forwarding method of the control plane's load balancer; `None` if it is unknown.
pub(super) fn parse_forwarding(word: &str) -> Option<Forwarding> {
    // Go kube-vip writes `local` into manifests by default, and does not mean that only local backends are used.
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
