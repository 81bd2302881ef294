//! Finds the rules that do not see balanced packets as their author expects, whatever this host does. No I/O.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ipnet::IpNet;

use super::{Balanced, Report, Warnings};
use crate::config::{Protocol, TransportAddr};
use crate::plan::delivery::{DeliveryPolicy, service_name};
use crate::plan::{ForwardingPath, Frontend};
use crate::view::firewall::{Action, Firewall, Rule, Sources, Stage};

const MAX_WARNINGS: usize = 16;

/// Compares the host's firewall rules with the `balanced` frontends: the VIPs and ports that kube-vip serves. `policy`
/// decides for each frontend whether netfilter or the eBPF programs translate its packets.
///
/// The report warns of the rules that balanced packets bypass. It also lists the ports whose rules work only if the
/// service proxy, such as kube-proxy, handles them.
pub(crate) fn check(firewall: &Firewall, balanced: &Balanced, policy: &DeliveryPolicy) -> Report {
    let mut report = Report::default();
    if firewall.rules.is_empty() {
        return report;
    }

    let has_ebpf_data_plane = !balanced.by_nftables;
    let mut warnings = RuleWarnings::new(firewall);
    for (port, frontend) in balanced.frontends.iter() {
        let uses_netfilter = !has_ebpf_data_plane || policy.choose(port, frontend).uses_netfilter;
        let frontend_check = FrontendCheck { port, frontend, uses_netfilter };

        if has_ebpf_data_plane
            && let Some(reason) =
                firewall.rules.iter().find_map(|rule| frontend_check.reason_for_proxy(rule, policy))
        {
            report.proxy_ports.insert(*port, reason);
        }

        let is_on_vip = !frontend.host_address;
        let is_left_to_proxy = frontend.delegated.is_some();
        if is_on_vip && !is_left_to_proxy {
            warnings.add_frontend(&frontend_check, policy);
        }
    }

    report.warnings = warnings.by_chain_and_port;
    report
}

/// Collects warnings of bypassed rules: at most one for each rule, and one for each pair of chain and port.
struct RuleWarnings<'a> {
    unreported_rules: Vec<&'a Rule>,
    by_chain_and_port: Warnings,
    /// The chains and ports that have a rule which all of the port's packets bypass.
    fully_bypassed: BTreeSet<(String, TransportAddr)>,
}

impl<'a> RuleWarnings<'a> {
    fn new(firewall: &'a Firewall) -> Self {
        let with_verdict = firewall.rules.iter().filter(|rule| rule.selector.has_verdict());
        Self {
            unreported_rules: with_verdict.collect(),
            by_chain_and_port: Warnings::new(),
            fully_bypassed: BTreeSet::new(),
        }
    }

    /// Adds a warning for each firewall rule that some or all packets of a frontend (a VIP and port) bypass. Removes
    /// those rules from `unreported_rules`, so that each is reported only once.
    fn add_frontend(&mut self, check: &FrontendCheck<'_>, policy: &DeliveryPolicy) {
        // Under kube-proxy, the connections to other nodes' Pods pass through this node's netfilter. Under kube-vip
        // they skip it, so a rule applies only to the local Pods. A user who has chosen the Service's datapath needs no
        // warning of that.
        let has_kube_proxy_and_default_datapath = policy.is_automatic_beside_proxy(check.frontend);
        let warns_of_remote_pods =
            has_kube_proxy_and_default_datapath && has_remote_backend(check.frontend);

        let mut rules = std::mem::take(&mut self.unreported_rules);
        rules.retain(|rule| {
            if let Some(warning) = check.full_bypass_warning(rule, policy) {
                self.add_full_bypass(rule, *check.port, warning);
                return false;
            }
            if warns_of_remote_pods
                && let Some(warning) = check.local_pods_only_warning(rule, policy)
            {
                self.add_warning((rule.chain.to_string(), *check.port), warning);
                return false;
            }
            true
        });
        self.unreported_rules = rules;
    }

    /// Adds the warning that all packets of `port` bypass `rule`. The first such warning for a chain and port replaces
    /// any about a rule that only some packets bypass.
    fn add_full_bypass(&mut self, rule: &Rule, port: TransportAddr, warning: String) {
        let chain_and_port = (rule.chain.to_string(), port);
        let is_first = self.fully_bypassed.insert(chain_and_port.clone());
        if is_first {
            self.by_chain_and_port.remove(&chain_and_port);
        }
        self.add_warning(chain_and_port, warning);
    }

    /// Adds a warning, unless its chain and port have one already, or there are too many.
    fn add_warning(&mut self, chain_and_port: (String, TransportAddr), warning: String) {
        if self.by_chain_and_port.len() < MAX_WARNINGS {
            self.by_chain_and_port.entry(chain_and_port).or_insert(warning);
        }
    }
}

/// Adds one warning if this host bans the network `clients` with a route, such as a blackhole route, but those clients
/// can still reach some Service. `balanced` lists the frontends (VIPs and ports) that kube-vip balances.
///
/// The route drops only the replies that this node sends. Under kube-proxy, all replies pass through the node that has
/// the VIP. With kube-vip, Pods on other nodes reply directly.
pub(super) fn warn_of_bypassed_route(
    report: &mut Report,
    clients: IpNet,
    balanced: &Balanced,
    policy: &DeliveryPolicy,
) {
    for (port, frontend) in balanced.frontends.iter() {
        // A route that covers the VIP bans no clients: it prevents routing loops for a pool's unused addresses.
        let (vip, ..) = port;
        let is_left_to_proxy = frontend.delegated.is_some();
        if clients.contains(vip) || is_left_to_proxy {
            continue;
        }

        // A user who has chosen the Service's datapath needs no warning.
        let has_default_datapath = policy.is_automatic_for_service(frontend);
        if has_default_datapath && has_remote_backend(frontend) {
            // The warning says that the route "stops only the connections to this node's Pods".
            let route = format!("the route that bans {clients}");
            let warning = format_local_pods_only(&route, "stops", frontend);
            report.warnings.insert(("routes".to_owned(), *port), warning);
            return;
        }
    }
}

/// Formats the warning that a firewall rule or route, described by `rule`, has no effect on the connections to other
/// nodes' Pods. `verb` says what it does to the remaining connections, for example "stops".
fn format_local_pods_only(rule: &str, verb: &str, frontend: &Frontend) -> String {
    format!(
        "{rule} {verb} only the connections to this node's Pods; set kube-vip.io/announce-only on \
         Services such as {}, or give all nodes the rule and confirm that with \
         vip_datapath=netfilter",
        service_name(frontend).unwrap_or_default(),
    )
}

/// If `rule` assigns a conntrack helper (as for FTP) to `port`, returns that as the reason to leave the port to the
/// service proxy.
///
/// The related connections that a helper expects go to other ports of the VIP, which only the VIP's owner receives.
pub(crate) fn conntrack_helper_reason(rule: &Rule, port: &TransportAddr) -> Option<String> {
    let selector = &rule.selector;
    let is_specific = (selector.names_port() || selector.names_address()) && !selector.is_negated;
    (selector.action == Action::AssignHelper && is_specific && rule.matches(port))
        .then(|| format!("a rule in chain `{}` gives the port a conntrack helper", rule.chain))
}

/// Explains why `port` must be left to the service proxy, if `rule` is a NAT rule that is meant for that port.
///
/// Only the first translation of a connection takes effect. If kube-vip balanced the port, its translation would come
/// first, with eBPF as with netfilter, and the rule would have no effect.
fn nat_rule_reason(rule: &Rule, port: &TransportAddr) -> Option<String> {
    let selector = &rule.selector;
    if rule.position.stage != Stage::Nat || selector.is_negated || !rule.matches(port) {
        return None;
    }

    let (vip, ..) = *port;
    let names_vip = selector.addresses().any(|range| *range == (vip..=vip));
    let selects_clients = selector.sources != Sources::All;
    let closes_port =
        selector.action == Action::Deny && (selector.names_port() || selector.names_address());

    // Any other rule is taken to be for the node's own ports, as Docker's rules are.
    (names_vip || selects_clients || closes_port)
        .then(|| format!("a rule in the NAT chain `{}` applies to the port", rule.chain))
}

/// Checks firewall rules against one frontend.
struct FrontendCheck<'a> {
    port: &'a TransportAddr,
    frontend: &'a Frontend,
    uses_netfilter: bool,
}

impl FrontendCheck<'_> {
    /// If the firewall `rule` works only when the service proxy, such as kube-proxy, handles this port instead of
    /// kube-vip, returns the reason.
    fn reason_for_proxy(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        let chain = &rule.chain;
        if self.needs_vip_in_conntrack(rule) {
            return Some(format!("a rule in chain `{chain}` matches the original destination"));
        }
        // The rule may assign a conntrack helper, as for FTP.
        if let Some(reason) = conntrack_helper_reason(rule, self.port) {
            return Some(reason);
        }

        // The remaining reasons do not apply if the user has chosen the eBPF fast path for this frontend.
        if policy.is_fast_requested(self.frontend) {
            return None;
        }
        if self.is_selected_by_mac(rule) {
            return Some(format!("a rule in chain `{chain}` matches the source MAC address"));
        }
        nat_rule_reason(rule, self.port)
    }

    /// Whether `rule` looks for this frontend's VIP in conntrack's original destination, but would not find it.
    /// Conntrack has the VIP there only if netfilter translates the packets, not if the eBPF programs do.
    fn needs_vip_in_conntrack(&self, rule: &Rule) -> bool {
        let selector = &rule.selector;
        // A negated rule lists the addresses to which it does not apply.
        let is_for_listed_addresses = selector.names_address() && !selector.is_negated;
        let tests_original_destination = selector.reads_original && is_for_listed_addresses;
        // Without a backend, no packet is translated.
        tests_original_destination
            && !self.uses_netfilter
            && rule.matches(self.port)
            && self.has_backends()
    }

    /// Whether `rule` selects this port's packets by their source MAC address. Balancing defeats such a rule, because
    /// a packet that one node forwards to another no longer has the client's MAC address.
    fn is_selected_by_mac(&self, rule: &Rule) -> bool {
        if !rule.selector.reads_source_mac {
            return false;
        }

        // Before NAT the destination is the VIP, and after NAT it is a backend.
        match rule.position.stage {
            Stage::BeforeNat | Stage::Nat => rule.matches(self.port),
            Stage::AfterNat | Stage::Forward => {
                sees_translated_connections(rule) && self.matches_any_backend(rule)
            }
            _ => false,
        }
    }

    fn has_backends(&self) -> bool {
        !self.frontend.served_by().is_empty()
    }

    /// Returns a warning if all of this frontend's packets bypass `rule`, although it was written for them. Either the
    /// rule expects the VIP but sees a Pod's address, or it expects a Pod's address and misses the packets that
    /// netfilter translates.
    fn full_bypass_warning(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        self.unmatched_vip_warning(rule)
            .or_else(|| self.unmatched_pod_address_warning(rule, policy))
    }

    /// Returns a warning if `rule` is written for this frontend's VIP and port, but can never match because the
    /// destination has already been translated to a backend when the rule sees the packet.
    fn unmatched_vip_warning(&self, rule: &Rule) -> Option<String> {
        let runs_before_translation = self.uses_netfilter && rule.sees_vip();
        if runs_before_translation || !self.is_written_for_frontend(rule) {
            return None;
        }

        let (vip, port_number, protocol) = *self.port;
        Some(format!(
            "{} names {} {}, but netfilter sees only the backend's address; {}",
            describe_rule(rule),
            protocol.name(),
            SocketAddr::new(vip, port_number),
            remedy(rule, protocol, self.frontend),
        ))
    }

    /// Returns a warning if `rule` matches on the Pods' addresses, but misses this frontend's connections.
    ///
    /// Such a rule works if the eBPF programs translate the VIP before the firewall sees the packet (the fast path). It
    /// fails if kube-vip leaves the translation to netfilter, because some other rule requires that.
    fn unmatched_pod_address_warning(
        &self,
        rule: &Rule,
        policy: &DeliveryPolicy,
    ) -> Option<String> {
        // Warn only if netfilter was chosen automatically, for a Service on a node with kube-proxy. A user who has
        // asked for netfilter needs no warning.
        let has_fallen_back_to_netfilter =
            self.uses_netfilter && policy.is_automatic_beside_proxy(self.frontend);
        // `needs_fast_path` tests whether the rule restricts a Pod's address, and works only on the fast path.
        if !has_fallen_back_to_netfilter || !policy.needs_fast_path(rule, self.port, self.frontend)
        {
            return None;
        }

        let (vip, port_number, protocol) = *self.port;
        Some(format!(
            "{} names the Pods' address, and so misses the connections to {} {}, which \
             netfilter translates because of another rule; match that address before NAT instead",
            describe_rule(rule),
            protocol.name(),
            SocketAddr::new(vip, port_number),
        ))
    }

    /// The warning for a rule that is meant to keep clients away from this frontend; `None` for any other rule.
    ///
    /// Such a rule sees only the connections to this node's Pods, because the eBPF programs forward all others to their
    /// nodes before netfilter runs.
    fn local_pods_only_warning(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        let is_on_path_to_local_pods = match rule.position.stage {
            Stage::BeforeNat | Stage::AfterNat | Stage::Forward => true,
            Stage::Input => policy.has_host_network_pod(self.port, self.frontend),
            _ => false,
        };

        // A rule can keep clients out in two ways. It can deny certain source addresses, at the VIP or at a backend.
        // That counts only if no earlier rule accepts all translated connections.
        let bans_clients = rule.selector.bans_clients()
            && sees_translated_connections(rule)
            && (rule.matches(self.port) || self.matches_any_backend(rule));
        // Or it can be written for this very VIP and port, and do something other than accept.
        let closes_port = !accepts(rule) && self.is_written_for_frontend(rule);
        let keeps_clients_out = bans_clients || closes_port;
        if !is_on_path_to_local_pods || !keeps_clients_out {
            return None;
        }

        // The warning says that the rule "sees only the connections to this node's Pods".
        Some(format_local_pods_only(&describe_rule(rule), "sees", self.frontend))
    }

    fn matches_any_backend(&self, rule: &Rule) -> bool {
        self.backends().iter().any(|backend| rule.matches(backend))
    }

    /// Whether the firewall `rule` appears to be written for this frontend's VIP and port, so that it stops matching
    /// once the destination is a backend. A rule that matches the backends just as well does not count.
    fn is_written_for_frontend(&self, rule: &Rule) -> bool {
        let (vip, ..) = *self.port;
        if !rule.matches(self.port) {
            return false;
        }

        let Some(range) = rule.selector.addresses().find(|range| range.contains(&vip)) else {
            // The rule tests only the port. It must run where the destination is still the VIP (`sees_vip`). If it
            // matched the ports of all backends too, translation would make no difference to it.
            return rule.sees_vip() && self.backends().iter().any(|backend| !rule.matches(backend));
        };
        // A rule for a whole network around the VIP counts only if some backend lies outside that network.
        let names_only_vip = range.start() == range.end();
        names_only_vip || self.is_network_rule_for_vip(rule)
    }

    /// Whether a firewall `rule` that names a whole network around this frontend's VIP appears to be written for the
    /// VIP. It does if some backend's address is outside that network: the rule then matches a packet while its
    /// destination is the VIP, but no longer after its translation.
    fn is_network_rule_for_vip(&self, rule: &Rule) -> bool {
        // Two kinds of rule are seldom meant for a VIP: one that accepts a whole network, and a jump after NAT, such as
        // firewalld's jumps to its zones.
        let is_jump_after_nat = rule.selector.action == Action::Branch && !rule.sees_vip();
        if accepts(rule) || is_jump_after_nat {
            return false;
        }

        let (_, port_number, protocol) = *self.port;
        self.backends()
            .into_iter()
            .any(|(address, ..)| !rule.matches(&(address, port_number, protocol)))
    }

    /// The address, port and protocol of each of the frontend's backends.
    fn backends(&self) -> Vec<TransportAddr> {
        let (_vip, _port_number, protocol) = *self.port;
        let backends_by_address = self.frontend.served_by();
        backends_by_address.keys().map(|address| (address.ip(), address.port(), protocol)).collect()
    }
}

fn has_remote_backend(frontend: &Frontend) -> bool {
    frontend.served_by().values().any(|backend| backend.way != ForwardingPath::Here)
}

/// Whether connections that netfilter has translated reach `rule`, instead of being accepted by an earlier rule.
fn sees_translated_connections(rule: &Rule) -> bool {
    let earlier_accept_rule = rule.position.shortcut;
    earlier_accept_rule.is_none()
}

/// Whether `rule` accepts the destinations that it lists. A negated rule accepts all others instead.
fn accepts(rule: &Rule) -> bool {
    rule.selector.action == Action::Accept && !rule.selector.is_negated
}

fn describe_rule(rule: &Rule) -> String {
    match rule.handle {
        Some(handle) => format!("firewall rule with handle {handle} in chain `{}`", rule.chain),
        None => format!("a firewall rule in chain `{}`", rule.chain),
    }
}

/// Returns advice on how to rewrite a firewall `rule` so that it matches a frontend's backends instead of its VIP. For
/// a rule that does not accept packets, it also suggests `sourceRanges`.
fn remedy(rule: &Rule, protocol: Protocol, frontend: &Frontend) -> String {
    let local_backend =
        frontend.backends.iter().find(|(_, backend)| backend.way == ForwardingPath::Here);
    let condition = match local_backend {
        Some((backend, _)) => {
            let family = if backend.is_ipv4() { "ip" } else { "ip6" };
            format!(
                "`{family} daddr {} {} dport {}`",
                backend.ip(),
                protocol.name(),
                backend.port()
            )
        }
        None if frontend.pods.is_some() => {
            "the Pods' addresses and target port in the forward chain".to_owned()
        }
        None => "each backend's address and port on its host".to_owned(),
    };

    if accepts(rule) {
        return format!("match {condition} instead");
    }
    format!(
        "restrict clients with sourceRanges (for a Service, loadBalancerSourceRanges), or match \
         {condition} instead"
    )
}
