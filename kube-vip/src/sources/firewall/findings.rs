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

/// Compares the host's firewall rules with the frontends that kube-vip balances.
///
/// The report lists the ports that must be left to the service proxy for some rule to work, and warns of the rules
/// that balanced packets bypass.
pub(crate) fn check(firewall: &Firewall, balanced: &Balanced, policy: &DeliveryPolicy) -> Report {
    let mut report = Report::default();
    if firewall.rules.is_empty() {
        return report;
    }

    let mut warnings = RuleWarnings::new(firewall);
    for (port, frontend) in balanced.frontends.iter() {
        let uses_netfilter = balanced.by_nftables || policy.choose(port, frontend).uses_netfilter;
        let frontend_check = FrontendCheck { port, frontend, uses_netfilter };

        if !balanced.by_nftables {
            let mut rules = firewall.rules.iter();
            let reason = rules.find_map(|rule| frontend_check.reason_for_proxy(rule, policy));
            report.proxy_ports.extend(reason.map(|reason| (*port, reason)));
        }

        let is_left_to_proxy = frontend.delegated.is_some();
        if !frontend.host_address && !is_left_to_proxy {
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
        // kube-proxy would pass the connections to other nodes' Pods through this node's netfilter. kube-vip does not.
        let remote_traffic_skips_netfilter =
            policy.is_automatic_beside_proxy(check.frontend) && has_remote_backend(check.frontend);

        self.unreported_rules.retain(|rule| {
            let mut warning = check
                .hidden_vip_warning(rule)
                .or_else(|| check.hidden_pod_address_warning(rule, policy));
            let is_fully_bypassed = warning.is_some();
            if !is_fully_bypassed && remote_traffic_skips_netfilter {
                warning = check.local_pods_only_warning(rule, policy);
            }
            let Some(warning) = warning else { return true };

            // The first warning for a chain and port is kept, except that one about a fully bypassed rule replaces
            // one about a partly bypassed rule.
            let chain_and_port = (rule.chain.to_string(), *check.port);
            let is_first_full_bypass =
                is_fully_bypassed && self.fully_bypassed.insert(chain_and_port.clone());
            if is_first_full_bypass {
                self.by_chain_and_port.remove(&chain_and_port);
            }
            if self.by_chain_and_port.len() < MAX_WARNINGS {
                self.by_chain_and_port.entry(chain_and_port).or_insert(warning);
            }
            false
        });
    }
}

/// Adds one warning if this host bans the network `clients` with a route, such as a blackhole route, but those clients
/// can still reach some Service.
///
/// The route drops only the replies that this node sends. Under kube-proxy, all replies pass through the node that has
/// the VIP. With kube-vip, Pods on other nodes reply directly.
pub(super) fn add_route_ban(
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

        // There is no warning if the user has chosen how the Service's packets are delivered.
        if policy.is_automatic_for_service(frontend) && has_remote_backend(frontend) {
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
pub(crate) fn helper_reason(rule: &Rule, port: &TransportAddr) -> Option<String> {
    let selector = &rule.selector;
    let is_specific = (selector.names_port() || selector.names_address()) && !selector.is_negated;
    (selector.action == Action::AssignHelper && is_specific && rule.matches(port))
        .then(|| format!("a rule in chain `{}` gives the port a conntrack helper", rule.chain))
}

/// If `rule` is in a NAT chain and is meant for `port`, returns that as the reason to leave the port to the service
/// proxy.
///
/// Only the first translation of a connection takes effect. When kube-vip balances the port, its own translation takes
/// the place of the rule's chain, whether it uses eBPF or netfilter.
fn nat_rule_reason(rule: &Rule, port: &TransportAddr) -> Option<String> {
    let selector = &rule.selector;
    if rule.position.stage != Stage::Nat || selector.is_negated || !rule.matches(port) {
        return None;
    }

    // A rule is meant for this port if it has one of these three signs. Without any, it is taken to be for the node's
    // own ports, as Docker's rules are.
    let (vip, ..) = *port;
    let names_vip = selector.addresses().any(|range| *range == (vip..=vip));
    let selects_clients = selector.sources != Sources::All;
    let closes_port =
        selector.action == Action::Deny && (selector.names_port() || selector.names_address());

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
    /// Why `rule` works only if the service proxy handles this port; `None` if it works anyway.
    fn reason_for_proxy(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        // Conntrack has the VIP as the original destination only if netfilter translates the packets.
        let selector = &rule.selector;
        let tests_original_destination =
            selector.reads_original && selector.names_address() && !selector.is_negated;
        if tests_original_destination
            && !self.uses_netfilter
            && rule.matches(self.port)
            && self.has_backends()
        {
            return Some(format!(
                "a rule in chain `{}` matches the original destination",
                rule.chain
            ));
        }

        // A conntrack helper always needs the service proxy.
        if let Some(reason) = helper_reason(rule, self.port) {
            return Some(reason);
        }

        // The remaining reasons do not apply if the user has chosen the eBPF fast path for this frontend.
        if policy.is_fast_requested(self.frontend) {
            return None;
        }
        if self.is_selected_by_mac(rule) {
            return Some(format!(
                "a rule in chain `{}` matches the source MAC address",
                rule.chain
            ));
        }
        nat_rule_reason(rule, self.port)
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

    /// Returns a warning if `rule` is written for this frontend's VIP and port, but can never match because the
    /// destination has already been translated to a backend when the rule sees the packet.
    fn hidden_vip_warning(&self, rule: &Rule) -> Option<String> {
        let runs_before_translation = self.uses_netfilter && rule.sees_vip();
        if runs_before_translation || !self.is_target_of(rule) {
            return None;
        }

        let (vip, number, protocol) = *self.port;
        Some(format!(
            "{} names {} {}, but netfilter sees only the backend's address; {}",
            title(rule),
            protocol.name(),
            SocketAddr::new(vip, number),
            remedy(accepts(rule), protocol, self.frontend),
        ))
    }

    /// The warning for a rule that matches on the Pods' addresses, but misses this frontend's connections.
    ///
    /// Such a rule works if the eBPF programs translate the VIP before the firewall sees the packet (the fast path).
    /// Here netfilter translates it instead, because some other rule requires that.
    fn hidden_pod_address_warning(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        // There is no warning if the user has asked for netfilter.
        let has_fallen_back_to_netfilter =
            self.uses_netfilter && policy.is_automatic_beside_proxy(self.frontend);
        let is_bypassed =
            has_fallen_back_to_netfilter && policy.needs_fast_path(rule, self.port, self.frontend);

        let (vip, number, protocol) = *self.port;
        is_bypassed.then(|| {
            format!(
                "{} names the Pods' address, and so misses the connections to {} {}, which \
                 netfilter translates because of another rule; match that address before NAT instead",
                title(rule),
                protocol.name(),
                SocketAddr::new(vip, number),
            )
        })
    }

    /// The warning for a rule that is meant to keep clients away from this frontend; `None` for any other rule.
    ///
    /// Such a rule sees only the connections to this node's Pods, because the eBPF programs forward all others to their
    /// nodes before netfilter runs.
    fn local_pods_only_warning(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        let is_on_path = match rule.position.stage {
            Stage::BeforeNat | Stage::AfterNat | Stage::Forward => true,
            Stage::Input => policy.has_host_network_pod(self.port, self.frontend),
            _ => false,
        };
        let bans_clients = rule.selector.bans_clients()
            && sees_translated_connections(rule)
            && (rule.matches(self.port) || self.matches_any_backend(rule));
        let closes_port = !accepts(rule) && self.is_target_of(rule);
        let keeps_clients_out = bans_clients || closes_port;
        if !is_on_path || !keeps_clients_out {
            return None;
        }

        Some(format_local_pods_only(&title(rule), "sees", self.frontend))
    }

    fn matches_any_backend(&self, rule: &Rule) -> bool {
        self.backends().iter().any(|backend| rule.matches(backend))
    }

    /// Whether `rule` appears to be written for this frontend, as opposed to matching it along with everything else.
    fn is_target_of(&self, rule: &Rule) -> bool {
        let (vip, number, protocol) = *self.port;
        if !rule.matches(self.port) {
            return false;
        }

        let Some(range) = rule.selector.addresses().find(|range| range.contains(&vip)) else {
            // The rule does not test the address. It is specific if it runs where the destination is still the VIP,
            // and would not match some backend's port.
            return rule.sees_vip() && self.backends().iter().any(|backend| !rule.matches(backend));
        };
        let names_only_vip = range.start() == range.end();
        if names_only_vip {
            return true;
        }

        // The rule names a network around the VIP. A rule that accepts a whole network is seldom meant for a VIP, and
        // nor are the jumps to firewalld's zones.
        let is_jump = rule.selector.action == Action::Branch && !rule.sees_vip();
        if accepts(rule) || is_jump {
            return false;
        }

        // Any other rule is specific if some backend's address is outside that network.
        self.backends().into_iter().any(|(address, ..)| !rule.matches(&(address, number, protocol)))
    }

    fn backends(&self) -> Vec<TransportAddr> {
        let (.., protocol) = *self.port;
        let backends = self.frontend.served_by();
        backends.keys().map(|address| (address.ip(), address.port(), protocol)).collect()
    }
}

fn has_remote_backend(frontend: &Frontend) -> bool {
    frontend.served_by().values().any(|backend| backend.way != ForwardingPath::Here)
}

/// Whether connections that netfilter has translated reach `rule`, instead of being accepted by an earlier rule.
fn sees_translated_connections(rule: &Rule) -> bool {
    rule.position.shortcut.is_none()
}

fn accepts(rule: &Rule) -> bool {
    rule.selector.action == Action::Accept && !rule.selector.is_negated
}

fn title(rule: &Rule) -> String {
    match rule.handle {
        Some(handle) => format!("firewall rule with handle {handle} in chain `{}`", rule.chain),
        None => format!("a firewall rule in chain `{}`", rule.chain),
    }
}

/// Returns advice on how to rewrite a firewall rule so that it matches a frontend's backends instead of its VIP.
/// `accepts` is true for a rule that lets packets in.
fn remedy(accepts: bool, protocol: Protocol, frontend: &Frontend) -> String {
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

    if accepts {
        return format!("match {condition} instead");
    }
    format!(
        "restrict clients with sourceRanges (for a Service, loadBalancerSourceRanges), or match \
         {condition} instead"
    )
}
