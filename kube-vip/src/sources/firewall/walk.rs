//! Follows a table's jumps to find where each rule sees packets, and keeps the rules that may matter. No I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::tables::{Table, is_managed, is_read};
use crate::linux::netfilter::ParsedRule;
use crate::view::firewall::{Action, Firewall, Position, Rule, Shortcut, Sources, Stage};

const PROXY_CHAIN: &str = "KUBE-FORWARD";
const PROXY_NAT_CHAIN: &str = "KUBE-SERVICES";

/// Prefixes of the chains in which a network plugin accepts the packets of its Pods.
const PLUGIN_CHAINS: [&str; 4] = ["cali-", "FLANNEL", "KUBE-ROUTER", "WEAVE-NPC"];

/// `NFT_JUMP_STACK_SIZE`. Legacy iptables has no limit.
const MAX_DEPTH: usize = 16;

/// Adds the rules of `table` that may matter, starting from its base chains.
pub(super) fn add_table(firewall: &mut Firewall, table: &Table) {
    firewall.has_kube_proxy |= table.name == "kube-proxy";

    let mut walk = Walk { firewall, table, visited: BTreeSet::new() };
    for (name, chain) in &table.chains {
        if let Some(stage) = chain.stage {
            let mut position = Position::default();
            position.stage = stage;
            walk.chain(name, position, 0);
        }
    }

    // Chains that no base chain leads to are added with the default position.
    let reached: BTreeSet<_> = walk.visited.iter().map(|(name, _)| *name).collect();
    for name in table.chains.keys().filter(|name| !reached.contains(name.as_str())) {
        walk.chain(name, Position::default(), 0);
    }
}

struct Walk<'a> {
    firewall: &'a mut Firewall,
    table: &'a Table,
    visited: BTreeSet<(&'a str, Position)>,
}

impl<'a> Walk<'a> {
    /// Adds the rules of a chain that packets enter at `position`, and of the chains that it jumps
    /// to.
    fn chain(&mut self, name: &'a str, mut position: Position, depth: usize) {
        let table = self.table;
        let Some(chain) = table.chains.get(name) else { return };
        if depth > MAX_DEPTH || !self.visited.insert((name, position)) {
            return;
        }

        let title: Arc<str> = format!("{} {} {name}", table.family, table.name).into();
        for parsed in &chain.rules {
            let selector = &parsed.selector;
            self.add_rule(&title, name, parsed, position);

            for target in &parsed.targets {
                let mut inner = position;
                inner.is_conditional |= selector.is_conditional;
                self.chain(target, inner, depth + 1);
                self.note_jump(target, &mut position);
            }

            if selector.reads_nat_status && selector.action == Action::Accept {
                position.shortcut = Some(Shortcut::NatStatus);
            }
            // After a return, the rest of the chain sees only some packets.
            position.is_conditional |=
                selector.action == Action::Branch && parsed.targets.is_empty();
        }
    }

    /// Notes what a jump to a chain of kube-proxy or of a network plugin means for the `position` of the later rules.
    fn note_jump(&mut self, target: &str, position: &mut Position) {
        // Later rules get no packet of a Service.
        if target == PROXY_NAT_CHAIN && position.stage == Stage::Nat {
            position.stage = Stage::Other;
        }
        if target == PROXY_CHAIN {
            self.firewall.has_kube_proxy = true;
            position.shortcut = Some(Shortcut::ProxyMark);
        }
        // kube-proxy's mark is then not needed, and would skip the plugin's NetworkPolicies.
        if PLUGIN_CHAINS.iter().any(|prefix| target.starts_with(prefix)) {
            position.shortcut.take_if(|shortcut| *shortcut == Shortcut::ProxyMark);
        }
    }

    /// Keeps a rule if it may matter, unless it jumps to a chain that is not read or repeats the
    /// last rule.
    fn add_rule(&mut self, title: &Arc<str>, chain: &str, parsed: &ParsedRule, position: Position) {
        let table = &self.table.name;
        if parsed.targets.iter().any(|target| !is_read(table, target)) {
            return;
        }

        let mut rule = Rule::default();
        rule.chain = Arc::clone(title);
        rule.handle = parsed.handle;
        rule.is_ipv4 = self.table.is_ipv4.or(parsed.is_ipv4);
        rule.position = position;
        rule.selector = parsed.selector.clone();

        self.firewall.drops_input |= drops_input(&rule);

        let is_kept =
            if is_managed(table, chain) { is_host_policy(chain, &rule) } else { may_matter(&rule) };

        // Thousands of bans look the same here.
        let is_repeated = self.firewall.rules.last().is_some_and(|last| is_alike(last, &rule));
        if is_kept && !is_repeated {
            self.firewall.rules.push(rule);
        }
    }
}

/// Whether two rules differ at most in their handles, which change when a firewall is reloaded.
pub(super) fn is_alike(one: &Rule, other: &Rule) -> bool {
    one.chain == other.chain
        && one.is_ipv4 == other.is_ipv4
        && one.position == other.position
        && one.selector == other.selector
}

fn drops_input(rule: &Rule) -> bool {
    let selector = &rule.selector;
    rule.position.stage == Stage::Input
        && selector.action == Action::Deny
        && selector.sources != Sources::Listed
        && !selector.names_port()
}

/// Whether a rule may affect balanced packets, or the choice of how they are delivered.
fn may_matter(rule: &Rule) -> bool {
    let selector = &rule.selector;
    if selector.action == Action::None {
        return false;
    }

    let reads_destination = selector.names_port() || selector.is_opaque;
    let may_stop_clients = selector.action == Action::Deny || selector.sources != Sources::All;
    selector.names_address()
        || (reads_destination && rule.sees_vip())
        || selector.action == Action::AssignHelper
        || (may_stop_clients && rule.position.stage == Stage::Nat)
        || selector.reads_nat_status
        || selector.reads_source_mac
        || selector.bans_clients()
        || rule.closes_forwarding()
}

/// Whether a rule of Calico comes from a policy with `preDNAT` or `doNotTrack`.
fn is_host_policy(chain: &str, rule: &Rule) -> bool {
    let selector = &rule.selector;
    let names_destination = selector.names_address() || selector.names_port();
    let is_policy = chain.contains("cali-pi-") || (selector.has_verdict() && names_destination);
    rule.position.stage == Stage::BeforeNat && is_policy && may_matter(rule)
}
