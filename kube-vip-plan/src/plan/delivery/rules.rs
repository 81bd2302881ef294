//! Finds the firewall rule that decides a frontend's delivery.
//!
//! Rules may have been written for kube-proxy, which shows them the VIP, or for the fast path, which shows them the
//! backend. Both kinds must keep their effect.

use super::Delivery;
use crate::config::TransportAddr;
use crate::view::firewall::{Action, Rule, Sources, Stage};

/// A packet's destination before and after its translation.
pub(super) struct Translation {
    pub(super) frontend: TransportAddr,
    pub(super) backend: TransportAddr,
    /// The backend is in the host's own network namespace, so its packets pass the input chains.
    pub(super) is_backend_on_host: bool,
}

/// A firewall's rules, and the translations of one frontend that they are checked against.
struct RuleSearch<'a> {
    rules: &'a [Rule],
    translations: &'a [Translation],
}

/// Chooses whether the eBPF programs (the fast path) or netfilter perform a frontend's destination NAT, so that the
/// firewall `rules` keep their effect. The result names the chain that decided.
///
/// On the fast path, all rules see the backend's address. With netfilter, the rules before NAT see the VIP.
pub(super) fn choose(rules: &[Rule], translations: &[Translation], is_service: bool) -> Delivery {
    // Each search describes the first rule of one kind, if there is one.
    let search = RuleSearch { rules, translations };
    // This kind matches the VIP, but not the backend.
    let frontend_rule = search.describe_frontend_rule();
    // This kind tests whether netfilter has translated the connection, as `ct status dnat accept` does.
    let nat_status_rule = search.describe_nat_status_rule();
    // This kind restricts the backend's clients, and works only on the fast path.
    let backend_rule = search.describe_backend_rule();
    // This kind drops the forwarded packets that lack kube-proxy's mark.
    let proxy_mark_rule = search.describe_proxy_mark_rule();
    // kube-vip sets that mark to get past such a rule, unless marked packets could skip a backend rule too.
    let must_set_mark = proxy_mark_rule.is_some() && backend_rule.is_none();

    // netfilter cannot translate packets that conntrack ignores.
    if let Some(reason) = search.describe_notrack_rule() {
        return Delivery::fast(reason);
    }

    // If netfilter translated the control plane's VIP, a rule that admits all translated connections would open the API
    // server to every client. The Go version of kube-vip never translates that VIP, so such rules may exist.
    if !is_service && let Some(reason) = nat_status_rule {
        return Delivery::fast(reason);
    }

    // A rule for the backend works only on the fast path, but one for the frontend takes precedence.
    if frontend_rule.is_none()
        && let Some(reason) = backend_rule
    {
        return Delivery::fast(reason);
    }

    // Any of the remaining kinds of rule works as intended only if netfilter translates. The last kind is any other
    // rule whose result may differ between the VIP and a backend.
    let rule_needing_netfilter = frontend_rule
        .or(nat_status_rule)
        .or(proxy_mark_rule)
        .or_else(|| search.describe_destination_rule());
    match rule_needing_netfilter {
        Some(reason) => {
            Delivery { forwards_only_marked: must_set_mark, ..Delivery::through_netfilter(reason) }
        }
        None => Delivery::default(),
    }
}

impl RuleSearch<'_> {
    fn describe_frontend_rule(&self) -> Option<String> {
        let effect = "has a rule for the frontend's address or port";
        self.describe_first_match(Translation::rule_targets_frontend, effect)
    }

    fn describe_nat_status_rule(&self) -> Option<String> {
        let effect = "admits translated connections";
        self.describe_first_match(Translation::rule_tests_nat_status, effect)
    }

    fn describe_backend_rule(&self) -> Option<String> {
        let effect = "restricts the backend's own address";
        self.describe_first_match(Translation::rule_restricts_backend, effect)
    }

    fn describe_proxy_mark_rule(&self) -> Option<String> {
        let effect = "forwards only what kube-proxy has marked";
        self.describe_first_match(Translation::rule_drops_unmarked, effect)
    }

    fn describe_notrack_rule(&self) -> Option<String> {
        let effect = "exempts the port from conntrack";
        self.describe_first_match(Translation::rule_disables_conntrack, effect)
    }

    /// Describes the first firewall rule whose result may differ between the VIP and a backend's address.
    fn describe_destination_rule(&self) -> Option<String> {
        let effect = "tests the destination before NAT";
        self.describe_first_match(Translation::rule_may_distinguish_vip_from_backend, effect)
    }

    /// Finds the first firewall rule of the VIP's IP family for which `matches` holds with any translation. Returns a
    /// message for the user that names the rule's chain, followed by `effect`.
    fn describe_first_match(
        &self,
        matches: fn(&Translation, &Rule) -> bool,
        effect: &str,
    ) -> Option<String> {
        for rule in self.rules {
            for translation in self.translations {
                let (vip, ..) = translation.frontend;
                if rule.has_family_of(vip) && matches(translation, rule) {
                    return Some(format!("chain `{}` {effect}", rule.chain));
                }
            }
        }
        None
    }
}

impl Translation {
    /// Whether the firewall rule denies certain clients, and this translation's packets would meet and match it.
    pub(super) fn rule_bans_clients(&self, rule: &Rule) -> bool {
        let is_on_path =
            rule.position.stage == Stage::BeforeNat || self.traverses_hook_after_nat(rule);
        let applies = rule.matches(&self.frontend) || rule.matches(&self.backend);
        rule.selector.bans_clients() && is_on_path && applies
    }

    /// Whether the rule was written for the frontend: it tests the destination before NAT, and matches the frontend's
    /// address and port but not the backend's. Such a rule never matches if the eBPF programs translate the packet,
    /// because they do so before the firewall sees it.
    fn rule_targets_frontend(&self, rule: &Rule) -> bool {
        let tests_destination_before_nat = rule.sees_vip();
        tests_destination_before_nat && rule.matches(&self.frontend) && !rule.matches(&self.backend)
    }

    /// Whether the firewall rule may give another result for the VIP than for the backend's address. It sees the VIP if
    /// netfilter translates the packet, and the backend's address if the eBPF programs do.
    fn rule_may_distinguish_vip_from_backend(&self, rule: &Rule) -> bool {
        // A rule that runs after NAT never sees the VIP, unless it reads conntrack's original destination.
        if !rule.sees_vip() {
            return false;
        }

        // A test that could not be parsed is assumed to distinguish them. The exception is one that may mean "any
        // address of this host": that matches both the VIP and a backend in the host's network namespace.
        let is_unparsed = rule.selector.is_opaque;
        let may_match_both = self.is_backend_on_host && rule.selector.may_mean_host;
        if is_unparsed && !may_match_both {
            return true;
        }
        rule.matches(&self.frontend) != rule.matches(&self.backend)
    }

    fn rule_tests_nat_status(&self, rule: &Rule) -> bool {
        rule.selector.reads_nat_status && self.traverses_hook_after_nat(rule)
    }

    /// Whether the rule drops this translation's packets unless they have kube-proxy's packet mark.
    fn rule_drops_unmarked(&self, rule: &Rule) -> bool {
        let forwards_only_marked = rule.closes_forwarding();
        // Packets for the host's own network namespace are not forwarded, so they never meet the rule.
        forwards_only_marked && !self.is_backend_on_host
    }

    /// Whether the firewall rule exempts the frontend's address or port from connection tracking (`notrack`).
    fn rule_disables_conntrack(&self, rule: &Rule) -> bool {
        let selector = &rule.selector;
        let is_notrack =
            selector.action == Action::DisableTracking && rule.position.stage == Stage::BeforeNat;
        let names_destination =
            (selector.names_port() || selector.names_address()) && !selector.is_negated;
        is_notrack && names_destination && rule.matches(&self.frontend)
    }

    /// Whether the rule restricts who may reach the backend's own address, and works only if the eBPF programs
    /// translate the packets. If netfilter did, they would miss the rule.
    pub(super) fn rule_restricts_backend(&self, rule: &Rule) -> bool {
        if !rule.selector.has_verdict() || !rule.matches(&self.backend) {
            return false;
        }

        if rule.position.stage == Stage::BeforeNat {
            self.rule_restricts_backend_before_nat(rule)
        } else {
            self.rule_restricts_backend_after_nat(rule)
        }
    }

    /// Whether a rule is meant for a backend's clients, but would miss them if netfilter translated their packets. The
    /// caller has checked that the rule runs before NAT, and that it matches the backend.
    fn rule_restricts_backend_before_nat(&self, rule: &Rule) -> bool {
        let selector = &rule.selector;
        // A rule for a whole Pod network is meant for direct connections to Pods. It is taken to be for a Service's
        // clients only if it also names a port or certain sources, or if the backend is the host itself.
        let is_specific =
            self.is_backend_on_host || selector.names_port() || selector.sources == Sources::Listed;
        // With netfilter, the rule would see the VIP instead. That makes no difference if it matches the VIP too.
        is_specific && selector.names_address() && !rule.matches(&self.frontend)
    }

    /// Whether a rule restricts a backend's clients, but would be skipped if netfilter translated their packets. The
    /// caller has checked that the rule does not run before NAT, and that it matches the backend.
    fn rule_restricts_backend_after_nat(&self, rule: &Rule) -> bool {
        // The rule is skipped if an earlier one accepts all connections that netfilter has translated.
        let has_earlier_accept_rule = rule.position.shortcut.is_some();
        let would_be_skipped = has_earlier_accept_rule && self.traverses_hook_after_nat(rule);

        let selector = &rule.selector;
        let denies = selector.action == Action::Deny;
        let tests_source = selector.sources != Sources::All;
        let restricts_port = selector.names_port() && (tests_source || denies);
        let denies_certain_sources = selector.bans_clients();
        let restricts_clients = denies_certain_sources || restricts_port;
        // Only a rule that names the backend's address is clearly meant for its clients.
        would_be_skipped && selector.names_address() && restricts_clients
    }

    /// Whether the rule is at a netfilter hook that the packet traverses after destination NAT, on its way to the
    /// backend.
    fn traverses_hook_after_nat(&self, rule: &Rule) -> bool {
        let filter_stage = if self.is_backend_on_host { Stage::Input } else { Stage::Forward };
        rule.position.stage == Stage::AfterNat || rule.position.stage == filter_stage
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;
    use crate::config::Protocol;
    use crate::view::firewall::Region;

    const VIP: [u8; 4] = [10, 0, 0, 100];
    const NODE: [u8; 4] = [10, 0, 0, 1];

    fn rule(stage: Stage, action: Action, address: Option<[u8; 4]>) -> Rule {
        let addresses = address.map(IpAddr::from).map(|address| address..=address);

        let mut rule = Rule::default();
        rule.position.stage = stage;
        rule.selector.action = action;
        rule.selector
            .destinations
            .push([Region { addresses, ports: Some(6443..=6443), protocols: None }].into());
        rule
    }

    fn uses_netfilter(rules: &[&Rule], is_service: bool) -> bool {
        let [frontend, backend] = [VIP, NODE].map(|address| (address.into(), 6443, Protocol::Tcp));
        let rules: Vec<_> = rules.iter().copied().cloned().collect();
        choose(&rules, &[Translation { frontend, backend, is_backend_on_host: true }], is_service)
            .uses_netfilter
    }

    #[test]
    fn the_control_plane_is_translated_only_for_a_rule_that_needs_its_vip() {
        let ban = rule(Stage::BeforeNat, Action::Deny, Some(VIP));
        assert!(uses_netfilter(&[&ban], false));

        assert!(!uses_netfilter(&[&rule(Stage::BeforeNat, Action::Deny, None)], false));
        assert!(!uses_netfilter(&[&rule(Stage::Input, Action::Deny, Some(VIP))], false));

        let notrack = rule(Stage::BeforeNat, Action::DisableTracking, None);
        assert!(!uses_netfilter(&[&ban, &notrack], false));
    }

    #[test]
    fn firewalld_is_not_made_to_admit_all_clients_of_the_control_plane() {
        let mut shortcut = rule(Stage::Input, Action::Accept, None);
        shortcut.selector.reads_nat_status = true;

        assert!(!uses_netfilter(&[&shortcut], false));
        assert!(uses_netfilter(&[&shortcut], true));
    }

    #[test]
    fn a_rule_for_the_nodes_own_address_keeps_guarding_a_backend_there() {
        assert!(!uses_netfilter(&[&rule(Stage::BeforeNat, Action::Deny, Some(NODE))], true));
    }
}
