//! Finds the rules that do not see balanced packets as their author expects, whatever this host does. No I/O.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use ipnet::IpNet;

use super::{Balanced, Report};
use crate::config::{Protocol, TransportAddr};
use crate::plan::delivery::{DeliveryPolicy, service_name};
use crate::plan::{ForwardingPath, Frontend};
use crate::view::firewall::{Action, Firewall, Rule, Sources, Stage};

const MAX_WARNINGS: usize = 16;

/// Finds the ports that must be left to the service proxy, and warns of the rules that miss
/// balanced packets.
pub(crate) fn check(firewall: &Firewall, balanced: &Balanced, policy: &DeliveryPolicy) -> Report {
    let mut report = Report::default();
    if firewall.rules.is_empty() {
        return report;
    }

    // Each rule gets one warning.
    let mut unreported: Vec<_> =
        firewall.rules.iter().filter(|rule| rule.selector.has_verdict()).collect();
    let mut keys_with_missed_rule = BTreeSet::new();
    for (port, frontend) in balanced.frontends.iter() {
        let uses_netfilter = balanced.by_nftables || policy.choose(port, frontend).uses_netfilter;
        let subject = Subject { port, frontend, uses_netfilter };

        if !balanced.by_nftables {
            let reason =
                firewall.rules.iter().find_map(|rule| subject.reason_for_proxy(rule, policy));
            report.proxy_ports.extend(reason.map(|reason| (*port, reason)));
        }
        if frontend.host_address || frontend.delegated.is_some() {
            continue;
        }

        warn_of_rules(&subject, policy, &mut unreported, &mut keys_with_missed_rule, &mut report);
    }
    report
}

/// Warns of the `unreported` rules that miss some or all packets of `subject`, and takes them off that list.
///
/// `keys_with_missed_rule` are the chains and ports that already have a rule which sees none of their packets.
fn warn_of_rules(
    subject: &Subject<'_>,
    policy: &DeliveryPolicy,
    unreported: &mut Vec<&Rule>,
    keys_with_missed_rule: &mut BTreeSet<(String, TransportAddr)>,
    report: &mut Report,
) {
    let Subject { port, frontend, .. } = *subject;
    let skips_netfilter_at_owner =
        policy.is_automatic_beside_proxy(frontend) && has_remote_backend(frontend);

    unreported.retain(|rule| {
        let mut warning =
            subject.blind_rule_warning(rule).or_else(|| subject.skipped_rule_warning(rule, policy));
        let misses_all = warning.is_some();
        if !misses_all && skips_netfilter_at_owner {
            warning = subject.partial_rule_warning(rule, policy);
        }
        let Some(warning) = warning else { return true };

        // A chain's first rule that sees nothing matters more than one that sees a part.
        let key = (rule.chain.to_string(), *port);
        if misses_all && keys_with_missed_rule.insert(key.clone()) {
            report.warnings.remove(&key);
        }
        if report.warnings.len() < MAX_WARNINGS {
            report.warnings.entry(key).or_insert(warning);
        }
        false
    });
}

/// Adds one warning if the route that bans `clients` misses some connections of a Service.
///
/// Such a route stops only the replies that leave this node. Under kube-proxy, the owner sends them all.
pub(super) fn add_route_ban(
    report: &mut Report,
    clients: IpNet,
    balanced: &Balanced,
    policy: &DeliveryPolicy,
) {
    for (port, frontend) in balanced.frontends.iter() {
        // A route that discards a whole pool only keeps its unused addresses from circling.
        let (vip, ..) = port;
        if !clients.contains(vip)
            && frontend.delegated.is_none()
            && policy.is_automatic_for_service(frontend)
            && has_remote_backend(frontend)
        {
            let subject = format!("the route that bans {clients} stops");
            let warning = partial_warning(&subject, frontend);
            report.warnings.insert(("routes".to_owned(), *port), warning);
            return;
        }
    }
}

fn partial_warning(subject: &str, frontend: &Frontend) -> String {
    format!(
        "{subject} only the connections to this node's Pods; set kube-vip.io/announce-only on \
         Services such as {}, or give all nodes the rule and confirm that with \
         vip_datapath=netfilter",
        service_name(frontend).unwrap_or_default(),
    )
}

/// A helper's related connections go to other ports of the VIP, which only its owner receives.
pub(crate) fn helper_reason(rule: &Rule, port: &TransportAddr) -> Option<String> {
    let selector = &rule.selector;
    let is_specific = (selector.names_port() || selector.names_address()) && !selector.is_negated;
    (selector.action == Action::AssignHelper && is_specific && rule.matches(port))
        .then(|| format!("a rule in chain `{}` gives the port a conntrack helper", rule.chain))
}

/// Why a rule in a NAT chain needs the service proxy for `port`, if it does.
///
/// Only the first NAT chain that translates a connection counts, and on both of our datapaths that is not this one.
fn nat_rule_reason(rule: &Rule, port: &TransportAddr) -> Option<String> {
    let selector = &rule.selector;
    if rule.position.stage != Stage::Nat || selector.is_negated || !rule.matches(port) {
        return None;
    }

    // Other rules are meant for the node's own ports, as Docker's are.
    let (vip, ..) = *port;
    let names_vip = selector.addresses().any(|range| *range == (vip..=vip));
    let selects_clients = selector.sources != Sources::All;
    let closes_port =
        selector.action == Action::Deny && (selector.names_port() || selector.names_address());

    (names_vip || selects_clients || closes_port)
        .then(|| format!("a rule in the NAT chain `{}` applies to the port", rule.chain))
}

struct Subject<'a> {
    port: &'a TransportAddr,
    frontend: &'a Frontend,
    uses_netfilter: bool,
}

impl Subject<'_> {
    /// Why `rule` works only if the service proxy handles this port; `None` if it works anyway.
    fn reason_for_proxy(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        let selector = &rule.selector;
        let names_original =
            selector.reads_original && selector.names_address() && !selector.is_negated;
        if names_original && !self.uses_netfilter && rule.matches(self.port) && self.has_backends()
        {
            return Some(format!(
                "a rule in chain `{}` matches the original destination",
                rule.chain
            ));
        }
        if let Some(reason) = helper_reason(rule, self.port) {
            return Some(reason);
        }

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

    /// Whether `rule` selects this port's packets by their source MAC address.
    ///
    /// Other nodes get a client's packets from the owner's MAC address.
    fn is_selected_by_mac(&self, rule: &Rule) -> bool {
        if !rule.selector.reads_source_mac {
            return false;
        }

        match rule.position.stage {
            Stage::BeforeNat | Stage::Nat => rule.matches(self.port),
            Stage::AfterNat | Stage::Forward if rule.position.shortcut.is_none() => {
                self.matches_any_backend(rule)
            }
            _ => false,
        }
    }

    fn has_backends(&self) -> bool {
        !self.frontend.served_by().is_empty()
    }

    /// The warning for a rule that names the frontend, but sees the backend.
    fn blind_rule_warning(&self, rule: &Rule) -> Option<String> {
        if (self.uses_netfilter && rule.sees_vip()) || !self.is_named_by(rule) {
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

    /// The warning for a rule that needs the fast path, while another one needs netfilter.
    fn skipped_rule_warning(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        let is_skipped = self.uses_netfilter
            && policy.is_automatic_beside_proxy(self.frontend)
            && policy.needs_fast_path(rule, self.port, self.frontend);

        let (vip, number, protocol) = *self.port;
        is_skipped.then(|| {
            format!(
                "{} names the Pods' address, and so misses the connections to {} {}, which \
                 netfilter translates because of another rule; match that address before NAT instead",
                title(rule),
                protocol.name(),
                SocketAddr::new(vip, number),
            )
        })
    }

    /// The warning for a rule that would keep clients out at the owner, which forwards them without netfilter.
    fn partial_rule_warning(&self, rule: &Rule, policy: &DeliveryPolicy) -> Option<String> {
        let is_on_path = match rule.position.stage {
            Stage::BeforeNat | Stage::AfterNat | Stage::Forward => true,
            Stage::Input => policy.has_host_network_pod(self.port, self.frontend),
            _ => false,
        };
        let bans_clients = rule.selector.bans_clients()
            && rule.position.shortcut.is_none()
            && (rule.matches(self.port) || self.matches_any_backend(rule));
        let closes_port = !accepts(rule) && self.is_named_by(rule);
        let keeps_clients_out = bans_clients || closes_port;
        if !is_on_path || !keeps_clients_out {
            return None;
        }

        Some(partial_warning(&format!("{} sees", title(rule)), self.frontend))
    }

    fn matches_any_backend(&self, rule: &Rule) -> bool {
        self.backends().iter().any(|backend| rule.matches(backend))
    }

    /// Whether `rule` is aimed at this frontend: it matches the VIP and port, and either names the
    /// VIP alone or misses a backend.
    fn is_named_by(&self, rule: &Rule) -> bool {
        let (vip, number, protocol) = *self.port;
        if !rule.matches(self.port) {
            return false;
        }

        let Some(range) = rule.selector.addresses().find(|range| range.contains(&vip)) else {
            return rule.sees_vip() && self.backends().iter().any(|backend| !rule.matches(backend));
        };
        let names_only_vip = range.start() == range.end();
        if names_only_vip {
            return true;
        }

        // A rule that accepts a whole network is seldom meant for a VIP. Nor are the jumps to firewalld's zones.
        let is_jump = rule.selector.action == Action::Branch && !rule.sees_vip();
        if accepts(rule) || is_jump {
            return false;
        }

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

fn accepts(rule: &Rule) -> bool {
    rule.selector.action == Action::Accept && !rule.selector.is_negated
}

fn title(rule: &Rule) -> String {
    match rule.handle {
        Some(handle) => format!("firewall rule with handle {handle} in chain `{}`", rule.chain),
        None => format!("a firewall rule in chain `{}`", rule.chain),
    }
}

/// Advises how to rewrite a rule so that it matches the backends. `accepts` is true for a rule that
/// lets packets in.
fn remedy(accepts: bool, protocol: Protocol, frontend: &Frontend) -> String {
    let local = frontend.backends.iter().find(|(_, backend)| backend.way == ForwardingPath::Here);
    let condition = match local {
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
