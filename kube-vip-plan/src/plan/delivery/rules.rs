//! Finds the firewall rule that decides a frontend's delivery.
//!
//! Rules may have been written for kube-proxy, which shows them the VIP, or for the fast path, which shows them the
//! backend. Both kinds must keep their effect.

use super::Delivery;
use crate::config::TransportAddr;
use crate::view::firewall::{Action, Rule, Sources, Stage};

/// A packet's destination before and after its translation.
pub(super) struct Route {
    pub(super) frontend: TransportAddr,
    pub(super) backend: TransportAddr,
    /// The backend is in the host's own network.
    pub(super) ends_at_host: bool,
}

type Test = fn(&Route, &Rule) -> bool;

/// Chooses the delivery under which `rules` keep their effect on `routes`, and names the deciding chain.
pub(super) fn choose(rules: &[Rule], routes: &[Route], is_service: bool) -> Delivery {
    let find_reason = |test: Test, effect: &str| describe_first_match(rules, routes, test, effect);

    let frontend_rule =
        find_reason(Route::is_named_by, "has a rule for the frontend's address or port");
    let nat_rule = find_reason(Route::depends_on_nat, "admits translated connections");
    let backend_rule = find_reason(Route::is_guarded_by, "restricts the backend's own address");
    let closing_rule = find_reason(Route::is_closed_by, "forwards only what kube-proxy has marked");
    let is_forwarding_closed = closing_rule.is_some() && backend_rule.is_none();

    if let Some(reason) = find_reason(Route::is_untracked_by, "exempts the port from conntrack") {
        return Delivery::fast(reason);
    }

    // Go kube-vip does not translate the control plane's VIP, so such a rule has never admitted its clients.
    if !is_service && let Some(reason) = nat_rule {
        return Delivery::fast(reason);
    }

    // A rule for the backend works only on the fast path, but one for the frontend takes precedence.
    if frontend_rule.is_none()
        && let Some(reason) = backend_rule
    {
        return Delivery::fast(reason);
    }

    let unclear_rule = || find_reason(Route::may_differ_for, "tests the destination before NAT");
    match frontend_rule.or(nat_rule).or(closing_rule).or_else(unclear_rule) {
        Some(reason) => Delivery { is_forwarding_closed, ..Delivery::through_netfilter(reason) },
        None => Delivery::default(),
    }
}

/// Names the chain of the first rule that passes `test` for any route, followed by its `effect`.
fn describe_first_match(
    rules: &[Rule],
    routes: &[Route],
    test: Test,
    effect: &str,
) -> Option<String> {
    for rule in rules {
        for route in routes {
            let (vip, ..) = route.frontend;
            if rule.has_family_of(vip) && test(route, rule) {
                return Some(format!("chain `{}` {effect}", rule.chain));
            }
        }
    }
    None
}

impl Route {
    pub(super) fn is_banned_by(&self, rule: &Rule) -> bool {
        let is_on_path = rule.position.stage == Stage::BeforeNat || self.passes_after_nat(rule);
        let applies = rule.matches(&self.frontend) || rule.matches(&self.backend);
        rule.selector.bans_clients() && is_on_path && applies
    }

    fn is_named_by(&self, rule: &Rule) -> bool {
        rule.sees_vip() && rule.matches(&self.frontend) && !rule.matches(&self.backend)
    }

    /// Whether a rule that sees the VIP may treat it differently from the backend's address.
    ///
    /// A rule for "any local address" covers a backend on the host, but a VIP only on its owner.
    fn may_differ_for(&self, rule: &Rule) -> bool {
        let covers_backend = self.ends_at_host && rule.selector.may_mean_host;
        if rule.selector.is_opaque && !covers_backend {
            return rule.sees_vip();
        }
        rule.sees_vip() && rule.matches(&self.frontend) != rule.matches(&self.backend)
    }

    fn depends_on_nat(&self, rule: &Rule) -> bool {
        rule.selector.reads_nat_status && self.passes_after_nat(rule)
    }

    fn is_closed_by(&self, rule: &Rule) -> bool {
        rule.closes_forwarding() && !self.ends_at_host
    }

    fn is_untracked_by(&self, rule: &Rule) -> bool {
        rule.selector.action == Action::DisableTracking
            && rule.position.stage == Stage::BeforeNat
            && (rule.selector.names_port() || rule.selector.names_address())
            && !rule.selector.is_negated
            && rule.matches(&self.frontend)
    }

    /// Whether the rule selects the backend's clients on the fast path, and would not through netfilter.
    pub(super) fn is_guarded_by(&self, rule: &Rule) -> bool {
        let selector = &rule.selector;
        if !selector.has_verdict() || !rule.matches(&self.backend) {
            return false;
        }

        if rule.position.stage == Stage::BeforeNat {
            // A rule for a whole Pod network is meant for direct connections.
            let is_specific =
                self.ends_at_host || selector.names_port() || selector.sources == Sources::Listed;
            return is_specific && selector.names_address() && !rule.matches(&self.frontend);
        }

        // Translated connections skip the rules behind a shortcut. Only the backend's address shows that such a rule is
        // meant for them.
        let is_skipped_after_nat = rule.position.shortcut.is_some() && self.passes_after_nat(rule);
        let restricts_port = selector.names_port()
            && (selector.sources != Sources::All || selector.action == Action::Deny);
        is_skipped_after_nat
            && selector.names_address()
            && (selector.bans_clients() || restricts_port)
    }

    fn passes_after_nat(&self, rule: &Rule) -> bool {
        let last = if self.ends_at_host { Stage::Input } else { Stage::Forward };
        rule.position.stage == Stage::AfterNat || rule.position.stage == last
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
        choose(&rules, &[Route { frontend, backend, ends_at_host: true }], is_service)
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
