//! Judges the clients' path through this host, by tracing connection attempts from made-up test clients.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::Result;
use ipnet::IpNet;

use super::fault::{Packets, Rule};
use super::trace::{self, Attempt, Outcome};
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
const CLIENT_BEHIND_ROUTER4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 8));
const CLIENT_BEHIND_ROUTER6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1));

/// The service proxy picks a Pod at random. With this many attempts for each, it misses a given one once in 3,000 runs.
const ATTEMPTS_PER_POD: usize = 8;
const MAX_PROXY_ATTEMPTS: usize = 128;
/// The source ranges, and the addresses of each network, that are tried in the search for a test client.
const MAX_CANDIDATES: usize = 8;
/// The verdict of a trace that proves nothing: the backend is only known to listen.
const INCONCLUSIVE: Verdict = Verdict::Listens;

pub(super) struct Tracer<'a> {
    pub(super) inputs: &'a Inputs,
    pub(super) links: &'a Links,
    pub(super) counters: Option<&'a HandshakeCounters>,
}

/// One backend, and what is known about it so far.
struct TracedBackend<'a> {
    port: Port,
    backend: Backend,
    uplink: Option<(&'a String, &'a Link)>,
    /// The made-up source addresses of the attempts.
    test_clients: Vec<IpAddr>,
    verdict: Verdict,
    /// An attempt vanished on its way through the host.
    has_test_packet_vanished: bool,
}

impl TracedBackend<'_> {
    /// How many connection attempts each test client makes.
    ///
    /// A proxy's rules pick a backend at random for each attempt, so it takes several to cover the backends.
    fn attempts_per_client(&self) -> usize {
        if self.backend.route == Route::Proxy { ATTEMPTS_PER_POD } else { 1 }
    }

    /// Whether this host has to forward a traced test packet that is addressed to `destination`. Replies to the test
    /// clients do not count.
    fn is_forwarded(&self, destination: IpAddr) -> bool {
        let is_reply = self.test_clients.contains(&destination);
        !is_reply && !forwarding::is_own_address(destination)
    }

    /// Returns the verdict for a backend whose test packets `fault` has all stopped.
    ///
    /// If netfilter translates the backend's packets, its clients may come through another node's service proxy, which
    /// this trace does not cover. The verdict is then a mere suspicion (`MayBlockProxy`), until that node reports
    /// whether it reaches the backend.
    fn verdict_when_blocked(&self, fault: Fault) -> Verdict {
        match self.backend.route {
            Route::LocalViaNetfilter => Verdict::MayBlockProxy(fault),
            _ => Verdict::Fails(fault),
        }
    }

    /// Recognises an allow list: the test clients were stopped, but an attempt from a real client's address has passed.
    ///
    /// `outcomes` are those of the attempts from that address. Returns `None` to keep the current verdict.
    fn allow_list_verdict(&self, outcomes: &[Outcome]) -> Option<Verdict> {
        let (Verdict::Fails(fault) | Verdict::Restricted(fault)) = &self.verdict else {
            return None;
        };
        outcomes.iter().any(has_passed).then(|| Verdict::AllowList(fault.clone()))
    }

    /// Returns `NeedsProxy` for a failing backend if one of the test connections through the service proxy, whose
    /// `outcomes` are given, has reached it. Returns `None` to keep the current verdict.
    fn proxy_verdict(&self, outcomes: &[Outcome]) -> Option<Verdict> {
        let fault = self.verdict.failure()?;
        let has_arrived = outcomes.iter().any(|outcome| match outcome {
            Outcome::Answered(to, _) | Outcome::Passed(to) => *to == self.backend.address,
            _ => false,
        });
        has_arrived.then(|| Verdict::NeedsProxy(fault.clone()))
    }
}

/// Checks by a netfilter trace whether clients can reach the servers that listen on this host at `ports`. Returns one
/// entry for each port, which describes what stops its clients, if anything. Blocks the thread.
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

    let mut findings = Vec::new();
    for ((port, server), verdict) in servers.iter().zip(verdicts) {
        findings.push(server_finding(inputs, *port, server, verdict));
    }
    Ok(findings)
}

/// Describes what stops the clients of a server on this host, if its `verdict` names a certain fault (an error) or a
/// firewall rule that may be deliberate (a warning).
fn server_finding(
    inputs: &Inputs,
    port: Port,
    server: &Backend,
    verdict: Verdict,
) -> Option<Condition> {
    let (fault, severity) = match verdict {
        Verdict::Fails(fault) => (fault, Severity::Error),
        Verdict::Restricted(fault @ Fault::Firewall(_)) => (fault, Severity::Warning),
        _ => return None,
    };

    // Such a server belongs to no frontend.
    let frontend_name = "";
    Some(Condition { severity, ..fault.describe(frontend_name, port, server, inputs.host()) })
}

impl Tracer<'_> {
    /// Traces connection attempts to each backend through this host's netfilter rules, and returns a verdict for each.
    /// Blocks.
    ///
    /// The first round uses made-up test clients. The later rounds look closer at the backends where those were
    /// stopped.
    pub(super) fn judge(&self, backends: &[(Port, Backend)]) -> Result<Vec<Verdict>> {
        let mut traced_backends: Vec<_> =
            backends.iter().map(|(port, backend)| self.prepare(*port, *backend)).collect();

        self.trace_round(
            &mut traced_backends,
            |traced| self.test_client_attempts(traced),
            |traced, outcomes| Some(self.judge_test_clients(traced, outcomes)),
        )?;
        // Rules of iptables-legacy cannot be traced, so check separately whether they drop the packets that vanished.
        for is_ipv4 in [true, false] {
            self.inspect_legacy_rules(&mut traced_backends, is_ipv4)?;
        }

        // A firewall may admit only the real clients, so try the address of the most recent one.
        self.trace_round(
            &mut traced_backends,
            |traced| self.last_client_attempts(traced),
            |traced, outcomes| traced.allow_list_verdict(outcomes),
        )?;

        // A firewall may admit only what the service proxy has translated. So try the proxy's path too. If that works,
        // clients can safely be sent there: a NetworkPolicy would see the same addresses on both paths.
        self.trace_round(
            &mut traced_backends,
            |traced| self.proxy_attempts(traced),
            |traced, outcomes| traced.proxy_verdict(outcomes),
        )?;

        Ok(traced_backends.into_iter().map(|traced| traced.verdict).collect())
    }

    /// The connection attempts of the first round, from each of the backend's made-up test clients.
    fn test_client_attempts(&self, traced: &TracedBackend<'_>) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        for client in &traced.test_clients {
            attempts.extend(vec![self.attempt_from(traced, *client); traced.attempts_per_client()]);
        }
        attempts
    }

    /// Turns the `outcomes` of the test clients' attempts into a verdict. Also records whether the first client's
    /// attempt vanished while being forwarded, in which case legacy iptables may have dropped it.
    fn judge_test_clients(&self, traced: &mut TracedBackend<'_>, outcomes: &[Outcome]) -> Verdict {
        // Each test client has made the same number of consecutive attempts, of which the worst one counts.
        let client_outcomes: Vec<_> =
            outcomes.chunks(traced.attempts_per_client()).filter_map(worst_outcome).collect();

        let has_any_passed = client_outcomes.iter().any(has_passed);
        // A vanished packet counts only if it is the first client's, and no other client has passed.
        traced.has_test_packet_vanished = match client_outcomes.first() {
            Some(Outcome::Lost(destination)) => {
                !has_any_passed && traced.is_forwarded(*destination)
            }
            _ => false,
        };

        match self.verdict(traced, &client_outcomes) {
            Verdict::Fails(fault) => traced.verdict_when_blocked(fault),
            // The test packets have skipped netfilter's NAT, through which real clients reach this backend. So the
            // result proves nothing.
            _ if traced.backend.route == Route::LocalViaNetfilter => INCONCLUSIVE,
            verdict => verdict,
        }
    }

    /// If the made-up test clients were stopped, returns one connection attempt from the address of the backend's most
    /// recent real client. Otherwise returns none.
    fn last_client_attempts(&self, traced: &TracedBackend<'_>) -> Vec<Attempt> {
        let is_stopped = traced.verdict.failure().is_some()
            || matches!(traced.verdict, Verdict::Restricted(Fault::Firewall(_)));

        if is_stopped
            && let Some(counters) = self.counters
            && let Some(client) = counters.last_client(traced.backend.address)
        {
            return vec![self.attempt_from(traced, client)];
        }
        Vec::new()
    }

    /// Blames legacy iptables for the attempts that vanished while being forwarded, if its `FORWARD` chain drops them.
    ///
    /// Legacy rules cannot be traced. So the attempts are repeated in a burst, which shows in the chain's drop counters
    /// if it drops them.
    fn inspect_legacy_rules(
        &self,
        traced_backends: &mut [TracedBackend<'_>],
        is_ipv4: bool,
    ) -> Result<()> {
        let mut lost_backends = Vec::new();
        let mut attempts = Vec::new();
        for traced in traced_backends {
            if traced.has_test_packet_vanished
                && traced.backend.address.is_ipv4() == is_ipv4
                && let Some(client) = traced.test_clients.first()
            {
                attempts.push(self.attempt_from(traced, *client));
                lost_backends.push(traced);
            }
        }
        if attempts.is_empty() {
            return Ok(());
        }

        let is_dropped = legacy_forward::drops_burst(is_ipv4, |min_packets| {
            self.send_burst(&attempts, min_packets)
        })?;
        if is_dropped {
            for traced in lost_backends {
                let rule = Rule::legacy(legacy_forward::CHAIN, is_ipv4);
                traced.verdict = traced.verdict_when_blocked(Fault::Firewall(rule));
            }
        }
        Ok(())
    }

    /// Repeats `attempts` until at least `min_packets` have been sent, and returns the actual number.
    fn send_burst(&self, attempts: &[Attempt], min_packets: usize) -> Result<usize> {
        let repetitions = min_packets.div_ceil(attempts.len());
        let burst = attempts.repeat(repetitions);

        // The packets only have to pass the firewall, and need not reach a backend.
        let reachable_backends = [];
        trace::run(&trace_table(&self.inputs.config.instance), &burst, &reachable_backends)?;
        Ok(burst.len())
    }

    /// Runs one netfilter trace for all backends together, and revises their verdicts.
    ///
    /// `attempts_for` builds the test connections to a backend. `revise` gets their outcomes, and returns the backend's
    /// new verdict, or `None` to keep the current one.
    fn trace_round(
        &self,
        traced_backends: &mut [TracedBackend<'_>],
        attempts_for: impl Fn(&TracedBackend<'_>) -> Vec<Attempt>,
        revise: impl Fn(&mut TracedBackend<'_>, &[Outcome]) -> Option<Verdict>,
    ) -> Result<()> {
        let attempts_by_backend: Vec<_> = traced_backends.iter().map(attempts_for).collect();
        let all_attempts = attempts_by_backend.concat();

        // The trace lets SYNs through to these backends only.
        let mut local_backends = Vec::new();
        for traced in &*traced_backends {
            if traced.backend.route == Route::Local {
                local_backends.push(traced.backend.address.ip());
            }
        }

        let table = trace_table(&self.inputs.config.instance);
        let mut all_outcomes = trace::run(&table, &all_attempts, &local_backends)?.into_iter();

        // The outcomes are in the order of the attempts, so each backend takes the next ones.
        for (traced, attempts) in traced_backends.iter_mut().zip(&attempts_by_backend) {
            let outcomes: Vec<_> = all_outcomes.by_ref().take(attempts.len()).collect();
            if let Some(verdict) = revise(traced, &outcomes) {
                traced.verdict = verdict;
            }
        }
        Ok(())
    }

    /// Prepares a backend's trace: picks the uplink on which the test packets arrive, and their source addresses.
    ///
    /// Without a suitable uplink, there are no test clients, and nothing is traced.
    fn prepare(&self, port: Port, backend: Backend) -> TracedBackend<'_> {
        let uplink = self.ethernet_uplink(port.address().ip());
        let test_clients = match uplink {
            Some((_, link)) => self.test_clients(port, link),
            None => Vec::new(),
        };

        TracedBackend {
            port,
            backend,
            uplink,
            test_clients,
            verdict: INCONCLUSIVE,
            has_test_packet_vanished: false,
        }
    }

    /// Returns the name and state of an uplink that has a MAC address, preferably the one of `vip`. With WireGuard,
    /// there is none.
    fn ethernet_uplink(&self, vip: IpAddr) -> Option<(&String, &Link)> {
        let config = &self.inputs.config;
        if config.wireguard.is_some() {
            return None;
        }

        let names = config.interface_of(&vip).into_iter().chain(config.interfaces());
        let mut uplinks = names.filter_map(|name| self.links.get_key_value(name));
        uplinks.find(|(_, link)| link.mac != Mac::default())
    }

    /// Returns the client networks to which a Service port or a configured frontend is restricted, if it is.
    fn source_ranges(&self, port: Port) -> Option<Vec<IpNet>> {
        match self.inputs.ports.get(&port.key()) {
            Some(service) => service.source_ranges.clone(),
            None => self.inputs.frontends.get(&port.key())?.sources.clone().map(Vec::from_iter),
        }
    }

    /// Picks up to two source addresses for test packets to `port`: one in a subnet of `uplink`, and a reserved address
    /// that stands for a client behind a router.
    ///
    /// If the port admits only certain source ranges, an address outside them is replaced with one from those ranges.
    fn test_clients(&self, port: Port, uplink: &Link) -> Vec<IpAddr> {
        const MAX_CLIENTS: usize = 2;

        let on_link = self.client_on_link(port, uplink);
        let behind_router = [CLIENT_BEHIND_ROUTER4, CLIENT_BEHIND_ROUTER6]
            .into_iter()
            .filter(|client| self.is_usable_client(port, *client));
        let default_clients = on_link.into_iter().chain(behind_router);

        let Some(ranges) = self.source_ranges(port) else { return default_clients.collect() };

        let admitted =
            default_clients.filter(|client| ranges.iter().any(|range| range.contains(client)));
        let replacements =
            ranges.iter().take(MAX_CANDIDATES).filter_map(|range| self.client_in(port, range));
        admitted.chain(replacements).take(MAX_CLIENTS).collect()
    }

    /// Picks a source address for test packets to `port` from the first subnet of `uplink` that has a usable one.
    fn client_on_link(&self, port: Port, uplink: &Link) -> Option<IpAddr> {
        let mut subnets = uplink
            .addresses
            .iter()
            .filter(|address| is_network(address) && !is_link_local(address.addr()));
        subnets.find_map(|subnet| self.client_in(port, subnet))
    }

    /// Picks a source address for test packets to `port` from the highest few addresses of `network`.
    fn client_in(&self, port: Port, network: &IpNet) -> Option<IpAddr> {
        network
            .hosts()
            .rev()
            .take(MAX_CANDIDATES)
            .find(|client| self.is_usable_client(port, *client))
    }

    /// Whether `client` can be the source of test packets to `port`. It must have the port's IP version, be routable
    /// from this host, and be neither a VIP nor one of the host's own addresses.
    fn is_usable_client(&self, port: Port, client: IpAddr) -> bool {
        // `source_for` returns the source address that this host would use to reach `client`. There is none without a
        // route, and it equals `client` if that is a local address.
        client.is_ipv4() == port.address().is_ipv4()
            && !self.inputs.config.vips.contains(&client)
            && forwarding::source_for(client).is_some_and(|own_address| own_address != client)
    }

    /// Builds a connection attempt from `client`, addressed as the balancer would hand it to the kernel.
    fn attempt_from(&self, traced: &TracedBackend<'_>, client: IpAddr) -> Attempt {
        // Only the eBPF programs can make a test packet arrive on the uplink. Without them, it arrives on `lo`.
        let uplink = match traced.uplink {
            Some((_, link)) if self.inputs.uses_ebpf => Some((link.index, link.mac)),
            _ => None,
        };

        // With delivery through netfilter, the packet keeps the frontend's address, and a label tells the DNAT rule
        // which backend to pick.
        if traced.backend.route == Route::Local && self.inputs.uses_netfilter(traced.port) {
            let label = Some(label_of(traced.backend.address));
            return Attempt { client, destination: traced.port, uplink, label };
        }

        // Otherwise the balancer has already rewritten the destination to the backend.
        let backend = traced.backend.address;
        let destination =
            if traced.port.is_udp() { Port::Udp(backend) } else { Port::Tcp(backend) };
        Attempt { client, destination, uplink, label: None }
    }

    /// For a Pod that a firewall blocks, builds connection attempts that take the service proxy's path instead.
    fn proxy_attempts(&self, traced: &TracedBackend<'_>) -> Vec<Attempt> {
        let is_blocked = matches!(traced.verdict, Verdict::Fails(Fault::Firewall(_)));
        if !is_blocked || !self.inputs.has_service_proxy || !traced.backend.is_pod {
            return Vec::new();
        }
        let Some(client) = traced.test_clients.first() else { return Vec::new() };

        // The service proxy handles packets that have the frontend's address and no backend label from kube-vip.
        let attempt =
            Attempt { destination: traced.port, label: None, ..self.attempt_from(traced, *client) };
        // The proxy picks a Pod at random, so it takes many attempts to be sure that one goes to this Pod.
        let count = ATTEMPTS_PER_POD * self.inputs.backends(traced.port).len();
        vec![attempt; count.min(MAX_PROXY_ATTEMPTS)]
    }

    /// Judges a backend by `outcomes`, which has one entry for each test client. If no client has passed, the first
    /// outcome decides.
    ///
    /// `Fails` is a certain fault, and `Restricted` an obstacle that may be deliberate.
    fn verdict(&self, traced: &TracedBackend<'_>, outcomes: &[Outcome]) -> Verdict {
        if outcomes.iter().any(has_passed) {
            // The backend works, but perhaps not for clients behind a router.
            return match self.remote_fault(traced, outcomes) {
                Some(fault) => Verdict::OnLinkOnly(fault),
                None => Verdict::Works,
            };
        }

        // `Route::Proxy` marks a pseudo-backend at the frontend's own address, where netfilter rules pick the real one.
        let is_sent_to_frontend = traced.backend.route == Route::Proxy;
        match outcomes.first() {
            Some(Outcome::Dropped { table, chain, rule, is_reply }) => {
                let packets = if *is_reply { Packets::Replies } else { Packets::All };
                self.dropped_verdict(traced, table, chain, *rule, packets)
            }
            // The frontend's own address has sent the reset, so no rule has translated the attempt. Only a Service is
            // expected to have a service proxy for that.
            Some(Outcome::Reset(sender))
                if is_sent_to_frontend && *sender == traced.backend.address =>
            {
                let is_service = self.inputs.service(traced.port).is_some();
                if is_service { Verdict::Fails(Fault::NoProxy) } else { INCONCLUSIVE }
            }
            Some(Outcome::Lost(destination)) => self.lost_verdict(traced, *destination),
            // No netfilter rule has dropped the attempt, yet the backend has not accepted it. `Queued` means that a
            // rule has handed it to user space (NFQUEUE).
            Some(Outcome::Queued | Outcome::Unanswered | Outcome::Reset(_))
                if !is_sent_to_frontend =>
            {
                Verdict::Restricted(Fault::Policy)
            }
            _ => INCONCLUSIVE,
        }
    }

    /// Returns the verdict when `chain` has dropped a test connection, by its rule with `handle` or else by its policy.
    /// `dropped_packets` says whether it has dropped the requests or the replies.
    ///
    /// `Fails` is a certain fault, and `Restricted` an obstacle that may be deliberate.
    fn dropped_verdict(
        &self,
        traced: &TracedBackend<'_>,
        table: &ListedTable,
        chain: &str,
        handle: Option<u64>,
        dropped_packets: Packets,
    ) -> Verdict {
        // A chain that a network plugin or a service proxy manages presumably drops packets for a NetworkPolicy.
        if is_managed(&table.name, chain) {
            // Packets to the frontend's own address go to a random Pod, so the drop cannot be blamed on one backend.
            let is_sent_to_frontend = traced.backend.route == Route::Proxy;
            return if is_sent_to_frontend {
                INCONCLUSIVE
            } else {
                Verdict::Restricted(Fault::Policy)
            };
        }

        let fault = Fault::Firewall(Rule::new(table, chain, handle, dropped_packets));
        if self.may_admit_clients(traced, table, handle) {
            Verdict::Restricted(fault)
        } else {
            Verdict::Fails(fault)
        }
    }

    /// The verdict for a test packet that vanished inside this host on its way to `destination`, although no nftables
    /// rule has dropped it.
    fn lost_verdict(&self, traced: &TracedBackend<'_>, destination: IpAddr) -> Verdict {
        // If IP forwarding is off, that is certainly the cause.
        if let Some(fault) = forwarding::sysctl_fault(self.inputs, traced.port.address().ip())
            && traced.is_forwarded(destination)
        {
            return Verdict::Fails(fault);
        }

        // A test packet can vanish without any fault. One to the frontend's own address (`Route::Proxy`) leaves the
        // netfilter chains if kube-proxy uses IPVS. Without eBPF, the packet arrives on `lo`, where `rp_filter` may
        // drop it.
        let is_inconclusive = traced.backend.route == Route::Proxy || !self.inputs.uses_ebpf;
        if is_inconclusive {
            INCONCLUSIVE
        } else if self.may_have_network_policy(traced) {
            // The drop may be deliberate.
            Verdict::Restricted(Fault::Lost)
        } else {
            Verdict::Fails(Fault::Lost)
        }
    }

    /// Whether a NetworkPolicy can apply to the attempts, because they go to a Pod outside the host's network namespace
    /// or to a Service's proxy rules.
    fn may_have_network_policy(&self, traced: &TracedBackend<'_>) -> bool {
        let is_proxied_service =
            traced.backend.route == Route::Proxy && self.inputs.service(traced.port).is_some();
        is_proxied_service || forwarding::is_forwarded(&traced.backend)
    }

    /// Whether `table` may admit real clients, although its rule with `handle` (or a chain's policy) has dropped the
    /// test clients. That is also assumed if the rules cannot be read.
    fn may_admit_clients(
        &self,
        traced: &TracedBackend<'_>,
        table: &ListedTable,
        handle: Option<u64>,
    ) -> bool {
        let may_have_network_policy = self.may_have_network_policy(traced);
        // Without source ranges, the test clients are made up, so an allow list may stop just them.
        let has_arbitrary_test_clients = self.source_ranges(traced.port).is_none();
        let Ok(filter) = Filter::open() else { return true };

        let mut may_admit = false;
        let listing = filter.rules(table, |rule: ListedRule<'_>| {
            // A rule of the host's own firewall, which no network plugin or service proxy manages, may admit other
            // source addresses than those of the test clients.
            let is_allow_list = has_arbitrary_test_clients
                && !is_managed(&table.name, rule.chain)
                && self.filters_by_source(traced, &parse_selector(table, &rule));
            // The dropping rule may be a NetworkPolicy of an unknown network plugin. It would then admit some clients.
            let is_policy =
                may_have_network_policy && Some(rule.handle) == handle && rule.is_conditional();
            // Without eBPF, the test packets arrive on `lo`, and miss any rule for the uplink.
            let matches_only_uplink =
                !self.inputs.uses_ebpf && traced.uplink.is_some_and(|(name, _)| rule.names(name));
            may_admit |= is_allow_list || is_policy || matches_only_uplink;
        });
        listing.is_err() || may_admit
    }

    /// Whether a firewall rule decides by the source address who reaches the backend, as an allow list does.
    fn filters_by_source(&self, traced: &TracedBackend<'_>, rule: &Selector) -> bool {
        if rule.sources == Sources::All || !rule.has_verdict() {
            return false;
        }

        // With `externalTrafficPolicy: Local`, a Pod sees its clients' own addresses. So any rule that accepts only
        // some sources for that Pod is an allow list, even without a port.
        if self.accepts_clients_of_local_pod(traced.port, rule) {
            return true;
        }

        // Otherwise the rule must name a port that the packets have: the backend's, or the frontend's if netfilter
        // translates them.
        let names_port = |port: u16| rule.ports().any(|range| range.contains(&port));
        let backend_port = traced.backend.address.port();
        let frontend = traced.port;
        let frontend_port = frontend.address().port();
        names_port(backend_port)
            || (names_port(frontend_port) && self.inputs.uses_netfilter(frontend))
    }

    /// Whether a firewall `rule` admits clients to one of the port's Pods on this host. The caller has checked that the
    /// rule matches only some source addresses.
    ///
    /// Those are clients' addresses only with `externalTrafficPolicy: Local`. Otherwise kube-proxy replaces them with a
    /// node's address.
    fn accepts_clients_of_local_pod(&self, port: Port, rule: &Selector) -> bool {
        let is_plain_accept = rule.action == Action::Accept && !rule.is_negated;
        if !self.inputs.has_local_policy(port) || !is_plain_accept {
            return false;
        }

        let mut pods = self.inputs.own_backends(port).filter(|backend| backend.is_pod);
        pods.any(|pod| rule.matches(&port.backend_address(pod.address)))
    }

    /// Finds a fault that affects only clients behind a router, for a local backend that some test client has reached.
    ///
    /// `outcomes` has one outcome for each test client. That of the test client behind a router decides.
    fn remote_fault(&self, traced: &TracedBackend<'_>, outcomes: &[Outcome]) -> Option<Fault> {
        // A port with source ranges takes its test clients from those ranges, so it may have no test client behind a
        // router.
        if traced.backend.route != Route::Local || self.source_ranges(traced.port).is_some() {
            return None;
        }

        let mut client_outcomes = traced.test_clients.iter().zip(outcomes);
        let remote = client_outcomes
            .find(|(client, _)| [CLIENT_BEHIND_ROUTER4, CLIENT_BEHIND_ROUTER6].contains(client));
        // That test client is missing only if this host has no route to it.
        let Some((client, outcome)) = remote else { return Some(Fault::NoDefaultRoute) };

        match outcome {
            // The reply leaves through a device where nothing restores the VIP as its source.
            Outcome::Answered(_, device)
                if !self.inputs.reply_translation_devices.contains(device) =>
            {
                let (name, _) = self.links.iter().find(|(_, link)| link.index == *device)?;
                Some(Fault::Untranslated(name.clone()))
            }
            // A chain of the host's firewall has dropped it, and not one of a network plugin or a service proxy.
            // `Packets::Routed` limits the fault to clients behind a router.
            Outcome::Dropped { table, chain, rule, .. } if !is_managed(&table.name, chain) => {
                Some(Fault::Firewall(Rule::new(table, chain, *rule, Packets::Routed)))
            }
            // The Pod has answered another test client, so a NetworkPolicy presumably stops this one.
            Outcome::Unanswered if traced.backend.is_pod => Some(Fault::Policy),
            // A strict `rp_filter`, which exists only for IPv4, drops packets outside netfilter.
            Outcome::Lost(_) if client.is_ipv4() => {
                let uplink_name = traced.uplink.map(|(name, _)| name);
                let strict_uplinks = reverse_path::strict(uplink_name.into_iter());
                strict_uplinks.first().map(|name| Fault::ReversePath((*name).clone()))
            }
            _ => None,
        }
    }
}

/// Parses an nftables rule into a [`Selector`], which describes the packets that the rule matches. The elements of any
/// named sets are read from the kernel.
fn parse_selector(table: &ListedTable, rule: &ListedRule<'_>) -> Selector {
    let parsed = parse_rule(rule.expressions, |set_name: &str| {
        let elements = Filter::open().and_then(|netfilter| netfilter.set(table, set_name));
        elements.unwrap_or_default().into()
    });
    parsed.selector
}

/// The first drop, or else the first attempt that has not passed, or else the first one.
fn worst_outcome(outcomes: &[Outcome]) -> Option<Outcome> {
    let dropped = outcomes.iter().find(|outcome| matches!(outcome, Outcome::Dropped { .. }));
    let stopped = outcomes.iter().find(|outcome| !has_passed(outcome));
    dropped.or(stopped).or(outcomes.first()).cloned()
}

fn has_passed(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Answered(..) | Outcome::Passed(_))
}
