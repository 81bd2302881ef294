//! Judges the clients' path through this host, by tracing connections from stand-ins for clients.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use ipnet::IpNet;

use super::fault::{Packets, Rule};
use super::trace::{self, Attempt, Fate};
use super::{Backend, Fault, Inputs, Port, Route, Verdict, forwarding, legacy_forward};
use crate::config::{is_link_local, is_network};
use crate::drivers::dataplane::{HandshakeCounters, label_of, trace_table};
use crate::linux::netfilter::{Filter, ListedRule, ListedTable, parse_rule};
use crate::linux::reverse_path;
use crate::sources::firewall::is_managed;
use crate::sources::links::Links;
use crate::status::{Condition, Severity};
use crate::view::firewall::{Action, Selector, Sources};
use crate::view::{Link, Mac};

/// Clients behind a router that no host is: the dummy address (RFC 7600) and the discard prefix (RFC 6666).
const REMOTE4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8));
const REMOTE6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));

/// The service proxy picks a Pod at random. With this many attempts for each, it misses a given one once in 3,000 times.
const ATTEMPTS_PER_POD: usize = 8;
const MAX_PROXY_ATTEMPTS: usize = 128;
/// The source ranges, and the addresses of each network, that are tried in the search for a stand-in.
const MAX_CANDIDATES: usize = 8;

pub(super) struct Tracer<'a> {
    pub(super) inputs: &'a Inputs,
    pub(super) links: &'a Links,
    pub(super) counters: Option<&'a HandshakeCounters>,
}

/// One backend, and what is known about it so far.
struct Case<'a> {
    port: Port,
    backend: Backend,
    uplink: Option<(&'a String, &'a Link)>,
    clients: Vec<IpAddr>,
    verdict: Verdict,
    /// An attempt vanished on its way through the host.
    is_lost: bool,
}

impl Case<'_> {
    /// The attempts per client. Netfilter sends each to another backend.
    fn attempts_per_client(&self) -> usize {
        if self.backend.route == Route::Proxy { ATTEMPTS_PER_POD } else { 1 }
    }

    fn is_forwarded(&self, destination: IpAddr) -> bool {
        !self.clients.contains(&destination)
            && forwarding::source_for(destination) != Some(destination)
    }

    /// The verdict when a fault stops all attempts.
    fn failure(&self, fault: Fault) -> Verdict {
        match self.backend.route {
            Route::Translated => Verdict::MayBlockProxy(fault),
            _ => Verdict::Fails(fault),
        }
    }

    /// The verdict if the last real client has passed where the stand-ins have not.
    fn allow_list_verdict(&self, fates: &[Fate]) -> Option<Verdict> {
        let (Verdict::Fails(fault) | Verdict::Restricted(fault)) = &self.verdict else {
            return None;
        };
        fates.iter().any(has_passed).then(|| Verdict::AllowList(fault.clone()))
    }

    /// The verdict if an attempt through the service proxy has reached the backend.
    fn proxy_verdict(&self, fates: &[Fate]) -> Option<Verdict> {
        let fault = self.verdict.failure()?;
        let has_arrived = fates.iter().any(|fate| match fate {
            Fate::Answered(to, _) | Fate::Passed(to) => *to == self.backend.address,
            _ => false,
        });
        has_arrived.then(|| Verdict::NeedsProxy(fault.clone()))
    }
}

/// Traces connections to this host's own servers, and returns the rule that stops each, if any. Blocks.
pub(crate) fn trace_servers(
    inputs: &Inputs,
    links: &Links,
    ports: &[Port],
) -> Result<Vec<Option<Condition>>> {
    let mut servers = Vec::new();
    for &port in ports {
        let server =
            Backend { address: port.address(), node: None, route: Route::Local, is_pod: false };
        servers.push((port, server));
    }

    let verdicts = Tracer { inputs, links, counters: None }.judge(&servers)?;

    let findings = servers.iter().zip(verdicts).map(|((port, server), verdict)| {
        let (fault, severity) = match verdict {
            Verdict::Fails(fault) => (fault, Severity::Error),
            Verdict::Restricted(fault @ Fault::Firewall(_)) => (fault, Severity::Warning),
            _ => return None,
        };
        Some(Condition { severity, ..fault.describe("", *port, server, inputs.host()) })
    });
    Ok(findings.collect())
}

impl Tracer<'_> {
    /// Returns a verdict for each backend. Blocks.
    pub(super) fn judge(&self, backends: &[(Port, Backend)]) -> Result<Vec<Verdict>> {
        let mut cases: Vec<_> =
            backends.iter().map(|(port, backend)| self.case(*port, *backend)).collect();

        self.trace_round(
            &mut cases,
            |case| self.stand_in_attempts(case),
            |case, fates| Some(self.judge_stand_ins(case, fates)),
        )?;
        for is_ipv4 in [true, false] {
            self.inspect_legacy_rules(&mut cases, is_ipv4)?;
        }

        // A firewall may admit only the real clients.
        self.trace_round(
            &mut cases,
            |case| self.last_client_attempts(case),
            |case, fates| case.allow_list_verdict(fates),
        )?;

        // Filter chains see the same addresses on both paths, so no NetworkPolicy tells them apart.
        self.trace_round(
            &mut cases,
            |case| self.proxy_attempts(case),
            |case, fates| case.proxy_verdict(fates),
        )?;

        Ok(cases.into_iter().map(|case| case.verdict).collect())
    }

    fn stand_in_attempts(&self, case: &Case<'_>) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for client in &case.clients {
            attempts.extend(vec![self.direct(case, *client); case.attempts_per_client()]);
        }
        attempts
    }

    /// Returns the verdict of the first round, and records whether its attempts were lost.
    fn judge_stand_ins(&self, case: &mut Case<'_>, fates: &[Fate]) -> Verdict {
        let fates: Vec<_> =
            fates.chunks(case.attempts_per_client()).filter_map(worst_fate).collect();
        let has_any_passed = fates.iter().any(has_passed);
        case.is_lost = match fates.first() {
            Some(Fate::Lost(to)) => !has_any_passed && case.is_forwarded(*to),
            _ => false,
        };

        match self.verdict(case, &fates) {
            Verdict::Fails(fault) => case.failure(fault),
            _ if case.backend.route == Route::Translated => Verdict::Listens,
            verdict => verdict,
        }
    }

    /// An attempt from the last real client, if the stand-ins were stopped.
    fn last_client_attempts(&self, case: &Case<'_>) -> Vec<Attempt> {
        let is_stopped = case.verdict.failure().is_some()
            || matches!(case.verdict, Verdict::Restricted(Fault::Firewall(_)));

        if is_stopped
            && let Some(counters) = self.counters
            && let Some(client) = counters.last_client(case.backend.address)
        {
            return vec![self.direct(case, client)];
        }
        Vec::new()
    }

    /// Repeats the attempts that were lost in forwarding, to see whether legacy iptables counts them.
    fn inspect_legacy_rules(&self, cases: &mut [Case<'_>], is_ipv4: bool) -> Result<()> {
        let mut lost_cases = Vec::new();
        let mut attempts = Vec::new();
        for case in cases {
            if case.is_lost
                && case.backend.address.is_ipv4() == is_ipv4
                && let Some(client) = case.clients.first()
            {
                attempts.push(self.direct(case, *client));
                lost_cases.push(case);
            }
        }
        if attempts.is_empty() {
            return Ok(());
        }

        let is_dropped = legacy_forward::drops_burst(is_ipv4, |size| {
            let burst = attempts.repeat(size.div_ceil(attempts.len()));
            trace::run(&trace_table(&self.inputs.config.instance), &burst, &[])?;
            Ok(burst.len())
        })?;

        if is_dropped {
            for case in lost_cases {
                let rule = Rule::legacy(legacy_forward::CHAIN, is_ipv4);
                case.verdict = case.failure(Fault::Firewall(rule));
            }
        }
        Ok(())
    }

    /// Traces the attempts of all cases together, and revises their verdicts.
    fn trace_round(
        &self,
        cases: &mut [Case<'_>],
        attempts: impl Fn(&Case<'_>) -> Vec<Attempt>,
        revise: impl Fn(&mut Case<'_>, &[Fate]) -> Option<Verdict>,
    ) -> Result<()> {
        let attempts: Vec<_> = cases.iter().map(attempts).collect();
        let local = cases.iter().filter(|case| case.backend.route == Route::Local);
        let local: Vec<_> = local.map(|case| case.backend.address.ip()).collect();

        let table = trace_table(&self.inputs.config.instance);
        let mut fates = trace::run(&table, &attempts.concat(), &local)?.into_iter();

        for (case, attempts) in cases.iter_mut().zip(&attempts) {
            let fates: Vec<_> = fates.by_ref().take(attempts.len()).collect();
            if let Some(verdict) = revise(case, &fates) {
                case.verdict = verdict;
            }
        }
        Ok(())
    }

    /// Prepares a backend's trace: picks an Ethernet uplink, preferably the VIP's own, and stand-in clients for it.
    fn case(&self, port: Port, backend: Backend) -> Case<'_> {
        let config = &self.inputs.config;
        let vip = port.address().ip();
        let names = config.interface_of(&vip).into_iter().chain(config.interfaces());
        let mut uplinks = names.filter_map(|name| self.links.get_key_value(name));
        let uplink =
            uplinks.find(|(_, link)| link.mac != Mac::default() && config.wireguard.is_none());

        let clients = uplink.map(|(_, link)| self.clients(port, link)).unwrap_or_default();
        Case { port, backend, uplink, clients, verdict: Verdict::Listens, is_lost: false }
    }

    fn source_ranges(&self, port: Port) -> Option<Vec<IpNet>> {
        match self.inputs.ports.get(&port.key()) {
            Some(service) => service.source_ranges.clone(),
            None => self.inputs.frontends.get(&port.key())?.sources.clone().map(Vec::from_iter),
        }
    }

    /// A client on the link and one behind a router, or else two from the source ranges.
    fn clients(&self, port: Port, uplink: &Link) -> Vec<IpAddr> {
        let networks = uplink
            .addresses
            .iter()
            .filter(|address| is_network(address) && !is_link_local(address.addr()));
        let on_link = networks.filter_map(|network| self.client_in(port, network)).take(1);
        let remote =
            [REMOTE4, REMOTE6].into_iter().filter(|client| self.is_usable_client(port, *client));
        let usual = on_link.chain(remote);
        let Some(ranges) = self.source_ranges(port) else { return usual.collect() };

        let admitted = usual.filter(|client| ranges.iter().any(|range| range.contains(client)));
        let from_ranges =
            ranges.iter().take(MAX_CANDIDATES).filter_map(|range| self.client_in(port, range));
        admitted.chain(from_ranges).take(2).collect()
    }

    fn client_in(&self, port: Port, network: &IpNet) -> Option<IpAddr> {
        network
            .hosts()
            .rev()
            .take(MAX_CANDIDATES)
            .find(|client| self.is_usable_client(port, *client))
    }

    fn is_usable_client(&self, port: Port, client: IpAddr) -> bool {
        client.is_ipv4() == port.address().is_ipv4()
            && !self.inputs.config.vips.contains(&client)
            && forwarding::source_for(client).is_some_and(|own| own != client)
    }

    /// A packet as the balancer passes it to the kernel.
    fn direct(&self, case: &Case<'_>, client: IpAddr) -> Attempt {
        let uplink = match case.uplink {
            Some((_, link)) if self.inputs.has_programs => Some((link.index, link.mac)),
            _ => None,
        };

        if case.backend.route == Route::Local && self.inputs.uses_netfilter(case.port) {
            let label = Some(label_of(case.backend.address));
            return Attempt { client, destination: case.port, uplink, label };
        }

        let backend = case.backend.address;
        let destination = if case.port.is_udp() { Port::Udp(backend) } else { Port::Tcp(backend) };
        Attempt { client, destination, uplink, label: None }
    }

    /// Attempts through the service proxy, for a Pod that a firewall blocks.
    fn proxy_attempts(&self, case: &Case<'_>) -> Vec<Attempt> {
        let is_blocked = matches!(case.verdict, Verdict::Fails(Fault::Firewall(_)));
        if !is_blocked || !self.inputs.has_service_proxy || !case.backend.is_pod {
            return Vec::new();
        }
        let Some(client) = case.clients.first() else { return Vec::new() };

        let attempt = Attempt { destination: case.port, label: None, ..self.direct(case, *client) };
        let count = ATTEMPTS_PER_POD * self.inputs.backends(case.port).len();
        vec![attempt; count.min(MAX_PROXY_ATTEMPTS)]
    }

    /// Judges a backend by one fate for each stand-in. If none has passed, the first fate decides.
    fn verdict(&self, case: &Case<'_>, fates: &[Fate]) -> Verdict {
        let is_proxy = case.backend.route == Route::Proxy;
        if fates.iter().any(has_passed) {
            return self.remote_fault(case, fates).map_or(Verdict::Works, Verdict::OnLinkOnly);
        }

        match fates.first() {
            Some(Fate::Dropped { table, chain, .. }) if is_managed(&table.name, chain) => {
                if is_proxy {
                    Verdict::Listens
                } else {
                    Verdict::Restricted(Fault::Policy)
                }
            }
            Some(Fate::Dropped { table, chain, rule, is_reply }) => {
                let packets = if *is_reply { Packets::Replies } else { Packets::All };
                let fault = Fault::Firewall(Rule::new(table, chain, *rule, packets));
                if self.may_admit_clients(case, table, *rule) {
                    Verdict::Restricted(fault)
                } else {
                    Verdict::Fails(fault)
                }
            }
            // The frontend's own address has sent the reset, so nothing has translated the attempt.
            Some(Fate::Reset(from)) if is_proxy && *from == case.backend.address => {
                let is_service = self.inputs.service(case.port).is_some();
                if is_service { Verdict::Fails(Fault::NoProxy) } else { Verdict::Listens }
            }
            Some(Fate::Lost(destination)) => self.lost_verdict(case, *destination),
            Some(Fate::Queued | Fate::Unanswered | Fate::Reset(_)) if !is_proxy => {
                Verdict::Restricted(Fault::Policy)
            }
            _ => Verdict::Listens,
        }
    }

    /// The verdict for an attempt that vanished on its way to `destination`.
    fn lost_verdict(&self, case: &Case<'_>, destination: IpAddr) -> Verdict {
        if let Some(sysctl) = forwarding::disabled(self.inputs, case.port.address().ip())
            && case.is_forwarded(destination)
        {
            return Verdict::Fails(sysctl);
        }

        // `rp_filter` may drop what arrives on `lo`, and IPVS takes packets out of the chains.
        if case.backend.route == Route::Proxy || !self.inputs.has_programs {
            Verdict::Listens
        } else if self.may_have_policy(case) {
            Verdict::Restricted(Fault::Lost)
        } else {
            Verdict::Fails(Fault::Lost)
        }
    }

    fn may_have_policy(&self, case: &Case<'_>) -> bool {
        case.backend.route == Route::Proxy && self.inputs.service(case.port).is_some()
            || forwarding::is_forwarded(&case.backend)
    }

    /// Whether a drop may be an allow list or a NetworkPolicy of an unknown plugin, or due to the probe's arrival on `lo`.
    fn may_admit_clients(&self, case: &Case<'_>, table: &ListedTable, handle: Option<u64>) -> bool {
        let may_have_policy = self.may_have_policy(case);
        // With source ranges, the stand-ins are among the intended clients.
        let may_have_allow_list = self.source_ranges(case.port).is_none();
        let Ok(filter) = Filter::open() else { return true };

        let mut may_admit = false;
        let listing = filter.rules(table, |rule: ListedRule<'_>| {
            let is_allow_list = may_have_allow_list
                && !is_managed(&table.name, rule.chain)
                && self.selects_clients(case, &selector_of(table, &rule));
            let is_policy = may_have_policy && Some(rule.handle) == handle && rule.is_conditional();
            let needs_uplink =
                !self.inputs.has_programs && case.uplink.is_some_and(|(name, _)| rule.names(name));
            may_admit |= is_allow_list || is_policy || needs_uplink;
        });
        listing.is_err() || may_admit
    }

    /// Whether a rule decides by the source address who reaches the backend.
    fn selects_clients(&self, case: &Case<'_>, rule: &Selector) -> bool {
        if rule.sources == Sources::All || !rule.has_verdict() {
            return false;
        }

        // With policy Cluster, a rule for all Pods may be meant for the nodes, whose addresses kube-proxy uses.
        if self.inputs.has_local_policy(case.port)
            && rule.action == Action::Accept
            && !rule.is_negated
        {
            let mut pods = self.inputs.own_backends(case.port).filter(|backend| backend.is_pod);
            if pods.any(|pod| rule.matches(&case.port.backend_address(pod.address))) {
                return true;
            }
        }

        let names_port = |port: u16| rule.ports().any(|range| range.contains(&port));
        let backend_port = case.backend.address.port();
        let frontend_port = case.port.address().port();
        names_port(backend_port)
            || (names_port(frontend_port) && self.inputs.uses_netfilter(case.port))
    }

    /// What keeps clients behind a router from a local backend that some stand-in has reached.
    fn remote_fault(&self, case: &Case<'_>, fates: &[Fate]) -> Option<Fault> {
        if case.backend.route != Route::Local || self.source_ranges(case.port).is_some() {
            return None;
        }

        let mut client_fates = case.clients.iter().zip(fates);
        let remote = client_fates.find(|(client, _)| [REMOTE4, REMOTE6].contains(client));
        // The remote stand-in is used only if this host has a route to it.
        let Some((client, fate)) = remote else { return Some(Fault::NoDefaultRoute) };

        match fate {
            Fate::Answered(_, index) if !self.inputs.reply_devices.contains(index) => {
                let (name, _) = self.links.iter().find(|(_, link)| link.index == *index)?;
                Some(Fault::Untranslated(name.clone()))
            }
            Fate::Dropped { table, chain, rule, .. } if !is_managed(&table.name, chain) => {
                Some(Fault::Firewall(Rule::new(table, chain, *rule, Packets::Routed)))
            }
            Fate::Unanswered if case.backend.is_pod => Some(Fault::Policy),
            Fate::Lost(_) if client.is_ipv4() => {
                let strict = reverse_path::strict(case.uplink.map(|(name, _)| name).into_iter());
                strict.first().map(|name| Fault::ReversePath((*name).clone()))
            }
            _ => None,
        }
    }
}

/// Parses a rule, with the elements of the sets that it names.
fn selector_of(table: &ListedTable, rule: &ListedRule<'_>) -> Selector {
    let parsed = parse_rule(rule.expressions, |set: &str| {
        let elements = Filter::open().and_then(|filter| filter.set(table, set));
        elements.unwrap_or_default().into()
    });
    parsed.selector
}

/// The first drop, or else the first attempt that has not passed, or else the first one.
fn worst_fate(fates: &[Fate]) -> Option<Fate> {
    let dropped = fates.iter().find(|fate| matches!(fate, Fate::Dropped { .. }));
    let stopped = fates.iter().find(|fate| !has_passed(fate));
    dropped.or(stopped).or(fates.first()).cloned()
}

fn has_passed(fate: &Fate) -> bool {
    matches!(fate, Fate::Answered(..) | Fate::Passed(_))
}
