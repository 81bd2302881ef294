//! Follows a table's jumps to find where each rule sees packets, and keeps the rules that may matter. No I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::tables::{Table, is_managed, may_hold_admin_rules};
use crate::linux::netfilter::ParsedRule;
use crate::view::firewall::{Action, Firewall, Position, Rule, Shortcut, Sources, Stage};

const PROXY_FORWARD_CHAIN: &str = "KUBE-FORWARD";
const PROXY_NAT_CHAIN: &str = "KUBE-SERVICES";

/// Prefixes of the chains in which a network plugin accepts the packets of its Pods.
const PLUGIN_CHAINS: [&str; 4] = ["cali-", "FLANNEL", "KUBE-ROUTER", "WEAVE-NPC"];

/// `NFT_JUMP_STACK_SIZE`. Legacy iptables has no limit.
const MAX_DEPTH: usize = 16;

/// Adds to `firewall` the rules of `table` that may affect balanced packets, each with its position on a packet's path.
/// That position is found by following the jumps from the base chains.
pub(super) fn add_table(firewall: &mut Firewall, table: &Table) {
    firewall.has_kube_proxy |= table.name == "kube-proxy";

    let mut walk = Walk { firewall, table, visited: BTreeSet::new() };
    let depth = 0;
    for (name, chain) in &table.chains {
        if let Some(stage) = chain.stage {
            let position = Position { stage, ..Position::default() };
            walk.visit_chain(name, position, depth);
        }
    }

    // Add the chains that no base chain leads to.
    let reached: BTreeSet<_> = walk.visited.iter().map(|(name, _)| *name).collect();
    for name in table.chains.keys().filter(|name| !reached.contains(name.as_str())) {
        let unknown_position = Position::default();
        walk.visit_chain(name, unknown_position, depth);
    }
}

struct Walk<'a> {
    firewall: &'a mut Firewall,
    table: &'a Table,
    visited: BTreeSet<(&'a str, Position)>,
}

impl<'a> Walk<'a> {
    /// Adds the rules of a chain to the firewall, and recursively those of the chains that it jumps to. `depth` counts
    /// the jumps so far.
    ///
    /// `position` is the chain's place on a packet's path: its stage relative to NAT, and which packets get that far.
    /// It is updated after each rule.
    fn visit_chain(&mut self, name: &'a str, mut position: Position, depth: usize) {
        let table = self.table;
        let Some(chain) = table.chains.get(name) else { return };
        if depth > MAX_DEPTH || !self.visited.insert((name, position)) {
            return;
        }

        let full_name: Arc<str> = format!("{} {} {name}", table.family, table.name).into();
        for parsed in &chain.rules {
            self.add_rule(&full_name, name, parsed, position);

            for target in &parsed.targets {
                let mut target_position = position;
                target_position.is_conditional |= parsed.selector.is_conditional;
                self.visit_chain(target, target_position, depth + 1);

                // A jump to kube-proxy's forward chain shows that kube-proxy runs on this host.
                self.firewall.has_kube_proxy |= target == PROXY_FORWARD_CHAIN;
                // The target chain may accept or translate packets, which the later rules then do not see.
                position = position_after_jump(position, target);
            }

            position = position_after_verdict(position, parsed);
        }
    }

    /// Adds a rule of `chain` to the firewall, unless it is irrelevant to balancing or repeats the last one. Also notes
    /// whether it may drop incoming packets on any of this host's ports. `full_name` is the chain's name with its
    /// family and table.
    fn add_rule(
        &mut self,
        full_name: &Arc<str>,
        chain: &str,
        parsed: &ParsedRule,
        position: Position,
    ) {
        // Ignore jumps to the chains that kube-vip, service proxies and network plugins manage, unless those may hold
        // the administrator's rules.
        let table = &self.table.name;
        if parsed.targets.iter().any(|target| !may_hold_admin_rules(table, target)) {
            return;
        }

        let rule = Rule {
            chain: Arc::clone(full_name),
            handle: parsed.handle,
            // The table or the rule may be limited to one IP version. `None` stands for both.
            is_ipv4: self.table.is_ipv4.or(parsed.is_ipv4),
            position,
            selector: parsed.selector.clone(),
        };

        self.firewall.drops_input |= drops_input(&rule);

        // In the chains that those programs manage, only Calico's policies for hosts come from the administrator.
        let is_relevant = if is_managed(table, chain) {
            is_calico_host_policy(chain, &rule)
        } else {
            may_affect_balancing(&rule)
        };

        // A list of thousands of banned clients collapses into one rule, because the parsed rules omit the source
        // addresses.
        let is_repeated = self.firewall.rules.last().is_some_and(|last| is_alike(last, &rule));
        if is_relevant && !is_repeated {
            self.firewall.rules.push(rule);
        }
    }
}

/// Returns the position of the rules that follow a jump to `target`, given the `position` of the jump itself. Only the
/// chains of kube-proxy and of network plugins make a difference.
///
/// A position says where on a packet's path a rule runs (`stage`), and whether an earlier rule lets translated
/// connections skip it (`shortcut`).
fn position_after_jump(mut position: Position, target: &str) -> Position {
    // kube-proxy translates the Services' packets in this chain, so later NAT rules get none of them. `Other` is the
    // stage of rules that are not on their path.
    if target == PROXY_NAT_CHAIN && position.stage == Stage::Nat {
        position.stage = Stage::Other;
    }

    // kube-proxy's forward chain accepts the packets that have its mark. Record that, because kube-vip can set the mark
    // to get a packet past the later rules.
    if target == PROXY_FORWARD_CHAIN {
        position.shortcut = Some(Shortcut::ProxyMark);
    }

    // Undo that if a network plugin's chain follows, because marked packets would skip its NetworkPolicies. The plugin
    // accepts its Pods' packets anyway, so they need no mark.
    let is_plugin_chain = PLUGIN_CHAINS.iter().any(|prefix| target.starts_with(prefix));
    if is_plugin_chain && position.shortcut == Some(Shortcut::ProxyMark) {
        position.shortcut = None;
    }
    position
}

/// Returns the position of the rules that follow `rule` in its chain, given the `position` of that rule itself. A
/// position describes which packets get as far as a rule.
fn position_after_verdict(mut position: Position, rule: &ParsedRule) -> Position {
    let selector = &rule.selector;
    // `ct status dnat accept` gives translated connections a shortcut: they skip the rest of the chain.
    if selector.reads_nat_status && selector.action == Action::Accept {
        position.shortcut = Some(Shortcut::NatStatus);
    }

    // After a return, the rest of the chain sees only some packets. The parser represents a return as a branch without
    // a target chain.
    let is_return = selector.action == Action::Branch && rule.targets.is_empty();
    position.is_conditional |= is_return;
    position
}

/// Whether two rules differ at most in their handles, which change when a firewall is reloaded.
pub(super) fn is_alike(one: &Rule, other: &Rule) -> bool {
    one.chain == other.chain
        && one.is_ipv4 == other.is_ipv4
        && one.position == other.position
        && one.selector == other.selector
}

/// Whether `rule` drops packets for this host broadly: it is in the input path, and is limited neither to listed
/// sources nor to certain ports.
fn drops_input(rule: &Rule) -> bool {
    let selector = &rule.selector;
    rule.position.stage == Stage::Input
        && selector.action == Action::Deny
        && selector.sources != Sources::Listed
        && !selector.names_port()
}

/// Whether a rule may affect balanced packets, or the choice of how they are delivered.
fn may_affect_balancing(rule: &Rule) -> bool {
    let selector = &rule.selector;
    if selector.action == Action::None {
        return false;
    }

    // Translation changes the destination, so a rule that tests it is affected. A test of the address always counts,
    // since it may be meant for the VIP or for a backend. A test of the port counts only where the rule can see the
    // VIP.
    let has_unparsed_test = selector.is_opaque;
    let may_test_port = selector.names_port() || has_unparsed_test;
    let depends_on_destination = selector.names_address() || (may_test_port && rule.sees_vip());

    // These rules work only if netfilter translates the connection.
    let assigns_conntrack_helper = selector.action == Action::AssignHelper;
    let requires_kube_proxy_mark = rule.closes_forwarding();
    let depends_on_netfilter_nat =
        assigns_conntrack_helper || selector.reads_nat_status || requires_kube_proxy_mark;

    // These rules are meant to keep some clients out. `bans_clients` means that a rule denies certain source addresses.
    // In a NAT chain, any denial or test of the source counts, because kube-vip's own translation takes that chain's
    // place.
    let denies_or_tests_source =
        selector.action == Action::Deny || selector.sources != Sources::All;
    let filters_clients = selector.bans_clients()
        || selector.reads_source_mac
        || (denies_or_tests_source && rule.position.stage == Stage::Nat);

    depends_on_destination || depends_on_netfilter_nat || filters_clients
}

/// Whether `rule`, from one of Calico's chains, implements a policy for the host that may affect balanced packets. Such
/// policies have `preDNAT` or `doNotTrack` set, and so run before NAT.
fn is_calico_host_policy(chain: &str, rule: &Rule) -> bool {
    let selector = &rule.selector;
    let names_destination = selector.names_address() || selector.names_port();
    // Calico puts each inbound policy in a chain whose name contains this. In its other chains, a rule counts only if
    // it decides the fate of packets for certain destinations.
    let is_policy = chain.contains("cali-pi-") || (selector.has_verdict() && names_destination);
    rule.position.stage == Stage::BeforeNat && is_policy && may_affect_balancing(rule)
}
