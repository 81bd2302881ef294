//! The codes of all conditions. Their names are stable, and those of Services are also the reasons of their events.

use serde::Serialize;

use super::Effect;
use crate::status::finding::{Severity, Topic};

/// What is usual for a code. A single condition may differ.
pub(super) struct Definition {
    pub(super) code: Code,
    pub(super) name: &'static str,
    pub(super) topic: Topic,
    pub(super) severity: Severity,
    pub(super) effect: Effect,
    pub(super) remedy: &'static str,
}

/// Declares [`Code`]. Each doc comment is also its text in the manual.
macro_rules! codes {
    ($($section:literal {
        $(#[doc = $meaning:literal] $code:ident($topic:ident, $severity:ident, $effect:ident): $remedy:literal,)+
    })+) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
        pub(crate) enum Code {
            $($(#[doc = $meaning] $code,)+)+
        }

        /// In the order of [`Code`].
        const DEFINITIONS: &[Definition] = &[$($(Definition {
            code: Code::$code,
            name: stringify!($code),
            topic: Topic::$topic,
            severity: Severity::$severity,
            effect: Effect::$effect,
            remedy: $remedy,
        },)+)+];

        /// The manual's sections, each with its codes and their meanings.
        #[cfg(test)]
        pub(super) const SECTIONS: &[(&str, &[(Code, &str)])] =
            &[$(($section, &[$((Code::$code, $meaning),)+]),)+];
    };
}

impl Code {
    pub(super) const fn definition(self) -> &'static Definition {
        &DEFINITIONS[self as usize]
    }

    pub(crate) const fn name(self) -> &'static str {
        self.definition().name
    }

    pub(crate) fn from_name(name: &str) -> Self {
        let definition = DEFINITIONS.iter().find(|definition| definition.name == name);
        definition.map_or(Self::Unknown, |definition| definition.code)
    }

    /// Whether this kind of problem makes the host report that it is not ready. None of these can be caused by a single
    /// Service.
    pub(crate) fn blocks_readiness(self) -> bool {
        matches!(
            self,
            Self::NothingBalances
                | Self::DataPlaneBroken
                | Self::NotForwarding
                | Self::InterfaceMissing
                | Self::LinkDown
                | Self::FirewallDropsAllPods
                | Self::Starting
                | Self::ReconcileFailed
                | Self::FeatureFailed
                | Self::NoQuorum
                | Self::NotAnnouncing
                | Self::StaleView
                | Self::LeaseUnusable
        )
    }
}

codes! {
    "The host" {
        /// The agent lacks a capability that it cannot work without.
        MissingCapability(Capabilities, Error, Fail):
            "run it as root, or grant the capability",
        /// A privilege or limit keeps the agent from loading its eBPF programs.
        EbpfNotPermitted(Capabilities, Warning, Degraded):
            "grant the capabilities BPF and PERFMON",
        /// The kernel does not load the eBPF programs.
        EbpfUnavailable(Kernel, Warning, Degraded):
            "use Linux 5.10 or newer with CONFIG_BPF_SYSCALL, allow bpf(2) in the security profile, and check the memory limit",
        /// The eBPF programs with IPv6 cannot be loaded, so only IPv4 addresses are served.
        Ipv6Unavailable(Kernel, Error, Fail):
            "raise the memory limit to 128 MiB",
        /// Neither eBPF nor nftables can balance a configured port.
        NothingBalances(Kernel, Error, Fail):
            "let the agent load its eBPF programs, or install the kernel's nftables modules",
        /// A program or rule of the agent is no longer in place.
        DataPlaneBroken(Kernel, Error, Fail):
            "the agent retries; stop the program that removes it",
        /// The balancer is not attached to an interface.
        IngressNotAttached(Kernel, Error, Fail):
            "set xdpMode to auto; `bpftool net` lists other programs",
        /// Replies leave an interface without the VIP as their source.
        RepliesNotTranslated(Kernel, Error, Fail):
            "`tc qdisc show` lists what occupies the interface",
        /// The program for a bridge's port is not attached.
        BridgePortUnprotected(Kernel, Warning, MayFail):
            "`tc qdisc show` lists what occupies the port",
        /// Nothing in the kernel ends this host's ownership in time if its agent hangs.
        WeakFence(Kernel, Warning, Degraded):
            "let the agent use eBPF or nftables",
        /// The node forwards no packets to its Pods.
        NotForwarding(Kernel, Error, Fail):
            "enable IP forwarding",
        /// A port is left to a service proxy, but none serves it.
        NoServiceProxy(Kernel, Error, Fail):
            "start kube-proxy on this node",
        /// `enable_service_security` or `svc_protect_node` is set, but not enforced.
        ServiceSecurityOff(Kernel, Warning, None):
            "let the agent use eBPF or nftables",
        /// A configured interface does not exist.
        InterfaceMissing(Link, Error, Fail):
            "name one of `ip -brief link`",
        /// The main interface, or that of a VRRP group, is down or has no carrier.
        LinkDown(Link, Error, Fail):
            "check the cable and the switch port",
        /// Another interface is down, or passes no frames to a node.
        OtherLinkDown(Link, Error, MayFail):
            "check the cable, the switch port and the VLAN",
        /// A backend's host has no route to the clients.
        NoRouteToClients(Link, Error, Fail):
            "give it a default route",
        /// `rx-gro-list` makes forwarded bursts of UDP lose datagrams.
        UdpCoalescing(Link, Warning, MayFail):
            "turn it off with ethtool",
        /// A strict `rp_filter` drops clients whose route uses another device.
        StrictReversePath(ReversePath, Warning, MayFail):
            "set rp_filter to 2",
        /// Without bpffs, a restart of the agent ends connections.
        NoBpfFileSystem(Mounts, Warning, Degraded):
            "mount bpffs at /sys/fs/bpf",
        /// Local clients go through the VIP's owner.
        NoCgroup(Mounts, Note, None):
            "mount the host's /sys/fs/cgroup at /host/cgroup",
        /// Another eBPF program sees the same packets.
        ForeignProgram(ForeignProgram, Warning, MayFail):
            "`bpftool net` lists it",
        /// A VIP was on this host before the agent started, and stays when it exits.
        ForeignAddress(Configuration, Note, None):
            "remove it from the host's network configuration",
        /// The host's firewall drops connections to a backend or server.
        FirewallDrops(Firewall, Error, Fail):
            "accept them earlier in the firewall",
        /// The node's firewall drops all packets to its Pods.
        FirewallDropsAllPods(Firewall, Error, Fail):
            "accept packets to and from the Pods",
        /// The rules for delivery through netfilter cannot be written.
        DeliveryRulesFailed(Firewall, Warning, Degraded):
            "load the kernel's NAT modules for nftables",
        /// A firewall rule does not see a VIP's packets, or sees them with the backend's address.
        FirewallRuleBypassed(Firewall, Warning, MayFail):
            "do what the message advises, or use source ranges",
        /// Netfilter can translate packets on a bridge before they are balanced.
        BridgeNetfilter(Firewall, Warning, MayFail):
            "turn bridge-nf-call-iptables off",
        /// A table is full, or nearly so.
        TableNearlyFull(Capacity, Warning, MayFail):
            "raise its limit and restart",
        /// A full flow table has lost connections.
        FlowsEvicted(Capacity, Warning, MayFail):
            "raise the limit of flows and restart",
    }

    "The agent and its configuration" {
        /// The agent has not applied its configuration yet.
        Starting(Other, Error, Degraded):
            "wait, or read the agent's log",
        /// A change to the host has failed.
        ReconcileFailed(Agent, Error, MayFail):
            "the agent retries; its log has details",
        /// An optional feature that this host needs does not work.
        FeatureFailed(Other, Error, MayFail):
            "kube-vip status -o wide",
        /// An agent does not answer the command.
        AgentUnavailable(Agent, Error, MayFail):
            "start the agent, or read its log",
        /// `kubectl vip status` has found an unready agent.
        AgentNotReady(Agent, Error, MayFail):
            "`kubectl vip doctor` names the cause",
        /// The agent is applying a large change, and reports its earlier state.
        StatusOutdated(Other, Warning, None):
            "repeat the command",
        /// A file, setting, pool or object of MetalLB is refused.
        InvalidConfiguration(Configuration, Error, MayFail):
            "correct it",
        /// A setting has no effect, or an unusual one.
        ConfigurationNotice(Configuration, Note, None):
            "none needed, if that is intended",
        /// The port for metrics or health checks is in use.
        EndpointNotServed(Configuration, Warning, None):
            "choose another port, or stop the program that `ss -ltnp` shows",
        /// A VIP is outside the networks of its interface.
        AddressOffNetwork(Configuration, Warning, MayFail):
            "choose another address, or route it to this link",
        /// `doctor` has left out a check, or a part of one.
        NotChecked(Other, Note, None):
            "run it again, as root",
        /// There are more conditions of this kind.
        NotAllListed(Other, Note, None):
            "kube-vip status -o wide",
        /// An agent of another version has reported this.
        Unknown(Other, Warning, MayFail):
            "kube-vip status -o wide",
    }

    "Peers and ownership" {
        /// A peer's host, programs or agent do not answer.
        PeerUnreachable(Peer, Warning, Degraded):
            "start its agent, and allow its peer port for UDP and TCP",
        /// A peer's port cannot be reached. Before installation, this is an error.
        PeerPortBlocked(PeerPort, Warning, Degraded):
            "start that host, or open the port in its firewall",
        /// Connections are not copied to the peers, so a failover can end them.
        ReplicationFailed(Peer, Warning, Degraded):
            "kube-vip status -o wide",
        /// The network drops forwarded packets, so a tunnel, NAT or the service proxy is used.
        PathDegraded(SourceFiltering, Warning, Degraded):
            "allow any source address in the port security, or invalid connection states in a stateful firewall",
        /// The network drops packets that have a VIP as their source.
        RepliesBlocked(SourceFiltering, Error, Fail):
            "allow the VIPs in the port security",
        /// Large packets to a peer vanish without an ICMP error.
        MtuBlackHole(Mtu, Error, MayFail):
            "give all hosts the network's MTU",
        /// This host is in no working quorum.
        NoQuorum(Quorum, Error, Fail):
            "start and connect a majority of the hosts, with the same secret; `kube-vip peers list` shows them",
        /// The quorum is electing a leader, or this host does not reach it.
        NoLeader(Quorum, Error, MayFail):
            "start and connect a majority of the hosts, with the same secret",
        /// A VIP is not configured on all hosts.
        VipsDiffer(Configuration, Warning, Degraded):
            "list the same VIPs in every host's file",
        /// The election, or a check for duplicates, holds an address back.
        ElectionNotice(Owner, Note, MayFail):
            "kube-vip status -o wide",
        /// A tracked check fails, or a peer's advertisements do not fit.
        VrrpDegraded(Vrrp, Warning, Degraded):
            "repair what is tracked, and give all hosts the same VRRP settings",
        /// No host owns a VIP.
        NoOwner(Owner, Error, Fail):
            "run `kube-vip doctor` on each host that may own it",
        /// A VIP's owner does not answer this host's ARP or neighbour discovery.
        OwnerSilent(Owner, Warning, MayFail):
            "let the switch pass those for the VIP",
        /// Agents name different owners.
        OwnersDisagree(Owner, Error, MayFail):
            "give all agents the same election settings",
        /// Another device claims a VIP.
        VirtualIPConflict(DuplicateAddress, Error, Fail):
            "remove the address there, or choose another",
        /// None of this host's announcements reaches the network.
        NotAnnouncing(Other, Error, Fail):
            "kube-vip status -o wide",
        /// Some announcements fail.
        AnnouncementFailed(Other, Warning, MayFail):
            "kube-vip status -o wide",
        /// The session with a router is down.
        BGPSessionDown(Bgp, Error, MayFail):
            "compare the AS numbers and the password with the router's",
        /// A session is up, but a part of it does not work.
        BGPSessionDegraded(Bgp, Warning, Degraded):
            "kube-vip status -o wide",
    }

    "Backends" {
        /// A port has no backend.
        NoBackend(Backend, Error, Fail):
            "add one",
        /// A backend fails its health check, or a connection from `doctor`.
        BackendUnhealthy(Backend, Error, Fail):
            "start the server, and open the port that is checked; if it answers and is no standby, compare its answer with `healthCheck`",
        /// A backend passes its check here, but fails it on the owner or on most hosts of a quorum.
        BackendDownElsewhere(Backend, Error, Fail):
            "run `kube-vip doctor` on the other hosts, the owner first, and check their links to the backend",
        /// There is no path to a backend.
        BackendUnreachable(Backend, Error, Fail):
            "check that its host runs and is connected, and that its agent runs if it is a peer",
        /// A Pod is not ready.
        BackendNotServing(Backend, Error, Fail):
            "check its readiness probe",
        /// Nothing listens at a backend's port.
        BackendRefuses(Backend, Error, Fail):
            "start the server, or correct the port",
        /// A backend does not answer its own host.
        BackendSilent(Backend, Error, Fail):
            "check that it runs, and its firewall",
        /// A backend answers its host, but not the clients.
        BackendIgnoresClients(Backend, Error, Fail):
            "check its firewall and its route to them",
        /// Connections fail, and no probe shows why.
        HandshakesFail(Backend, Warning, MayFail):
            "`kube-vip capture` shows their packets",
        /// All backends of a port are down, so `allDown` applies.
        AllBackendsDown(Backend, Error, Fail):
            "repair a backend, or the path to it",
        /// A backend's DNS name does not resolve.
        BackendNameNotFound(Backend, Warning, MayFail):
            "check the name with `getent hosts`",
        /// A proxy cannot open its port.
        ProxyNotListening(Configuration, Error, Fail):
            "stop the program that `ss -ltnp` shows there, or see `kube-vip status -o wide`",
        /// A proxy's backend leads back to it.
        ProxyLoop(Backend, Error, Fail):
            "give the server another port, or name other addresses in `listen`",
    }

    "The cluster" {
        /// The API server does not answer, so changes do not take effect.
        ApiUnreachable(Api, Error, Degraded):
            "kubectl get --raw '/readyz?verbose'",
        /// A watch has failed, so the agent works with old objects.
        StaleView(Agent, Error, MayFail):
            "kubectl get --raw '/readyz?verbose'",
        /// The agent lacks an RBAC permission.
        PermissionDenied(Rbac, Error, MayFail):
            "apply the output of `kube-vip manifest rbac`",
        /// The API server refuses the agent's main Lease.
        LeaseUnusable(Configuration, Error, Fail):
            "check the Lease's name and namespace",
        /// The main Lease has no live holder.
        LeaseVacant(Lease, Error, Fail):
            "start an agent on a healthy node",
        /// Addresses would not outlast an API outage as they usually do.
        OutageProtectionReduced(Lease, Warning, Degraded):
            "kube-vip status -o wide",
        /// No Node has this host's name.
        NodeNotFound(Configuration, Error, MayFail):
            "set vip_nodename",
        /// A Node has the control plane's VIP as its own address.
        NodeHasVip(Configuration, Error, MayFail):
            "set the kubelet's --node-ip",
        /// Some nodes run no agent, so their Pods are reached through the service proxy or NAT.
        NodesWithoutAgent(Peer, Note, None):
            "none needed, if that is intended",
        /// Nodes with Pods but no agent do not answer.
        NodesDown(Peer, Warning, MayFail):
            "kubectl get nodes",
        /// An API server's certificate does not name the VIP.
        CertificateMismatch(Certificate, Warning, MayFail):
            "add the VIP to its names",
        /// kube-proxy in IPVS mode answers ARP for every VIP.
        StrictArpOff(StrictArp, Warning, MayFail):
            "set ipvs.strictARP",
        /// Another load balancer writes the Services' statuses.
        OtherLoadBalancer(OtherBalancer, Warning, MayFail):
            "remove it, or use load balancer classes",
        /// MetalLB's conversion webhook has outlived its controller.
        WebhookLeftOver(OtherBalancer, Warning, None):
            "remove the conversion from its CRD",
        /// `preflight`: a pool has addresses that others use or hand out.
        PoolInUse(OtherBalancer, Error, MayFail):
            "choose other addresses",
        /// `preflight`: the installation needs an object, instance or port that something else has.
        ObjectConflict(OtherBalancer, Error, Fail):
            "name the installation with `--installation`",
        /// `preflight`: Pod Security would refuse the agents.
        PodSecurity(Api, Error, Fail):
            "label their namespace as `privileged`",
        /// `preflight`: some nodes have a kernel older than 5.10.
        OldKernel(Kernel, Warning, Degraded):
            "upgrade them; until then, the service proxy balances there",
        /// A Service or pool would behave differently after a migration.
        WouldDiffer(Service, Warning, MayFail):
            "leave it to kube-proxy with `announce-only`",
        /// A pool or an object of MetalLB applies only in part.
        FieldNotApplied(Configuration, Warning, MayFail):
            "correct the object",
        /// A DHCP client has no lease, or cannot renew it.
        DHCPFailed(Dhcp, Error, Fail):
            "check the DHCP server",
        /// Another device uses the offered address.
        DHCPAddressInUse(Dhcp, Warning, MayFail):
            "take that address out of the server's range",
        /// The server's reply is malformed, or reports an error.
        DHCPInvalidReply(Dhcp, Warning, MayFail):
            "read the server's log",
        /// A lease ran out, so its address is withdrawn.
        DHCPLeaseExpired(Dhcp, Error, Fail):
            "check the DHCP server",
        /// The server took a lease back.
        DHCPLeaseRevoked(Dhcp, Error, Fail):
            "reserve the address on the server",
        /// A Service has no lease yet.
        DHCPPending(Service, Warning, MayFail):
            "check the DHCP server, if this lasts",
        /// A Service's DHCP request is invalid or not allowed.
        DHCPRefused(Service, Error, Fail):
            "correct its annotations",
        /// No server has answered in time.
        DHCPTimeout(Dhcp, Warning, MayFail):
            "check the DHCP server",
        /// A WireGuard tunnel does not work.
        TunnelDown(Wireguard, Error, Fail):
            "check its keys and the hub",
    }

    "Services" {
        /// The Service keeps an address that is in no pool, and would not get it again.
        AddressOutsidePool(Service, Warning, None):
            "extend the pool, or change the address",
        /// The Service keeps another namespace's address, and would not get it again.
        SharedWithoutConsent(Service, Warning, None):
            "give both Services the same `kube-vip.io/allow-shared-ip`",
        /// The address is still being checked.
        AddressPending(Service, Warning, Fail):
            "wait a few seconds",
        /// An address is invalid, in use or not allowed.
        AddressRefused(Service, Warning, MayFail):
            "choose another address",
        /// kube-vip assigns the address, but does not announce it.
        AllocatedOnly(Service, Note, None):
            "none needed",
        /// An annotation does not have its intended effect.
        AnnotationUnclear(Service, Warning, None):
            "correct the annotation",
        /// The address is announced, but no endpoint is ready.
        AnnouncedWithoutEndpoints(Service, Warning, Fail):
            "compare the selector with the ready Pods",
        /// The `loadBalancerClass` only resembles the served one.
        ClassNotServed(Service, Warning, Fail):
            "recreate the Service with that class",
        /// A probe has confirmed that connections fail.
        ConnectionsFail(Service, Error, Fail):
            "`kube-vip doctor NAMESPACE/NAME` names the step",
        /// A node cannot translate the Pods' outgoing connections.
        EgressFailed(Service, Warning, MayFail):
            "kube-vip status -o wide",
        /// An invalid EndpointSlice is ignored.
        EndpointSliceRefused(Service, Warning, MayFail):
            "correct the EndpointSlice",
        /// The address is in no subnet of its owner.
        InterfaceGuessed(Service, Warning, MayFail):
            "name the interface in the pool",
        /// The requested interface is not allowed, or does not exist.
        InterfaceRefused(Service, Warning, MayFail):
            "correct kube-vip.io/serviceInterface",
        /// An annotation is invalid or not allowed.
        InvalidAnnotation(Service, Warning, MayFail):
            "correct the annotation",
        /// Agents are checking who created the requested Lease.
        LeasePending(Service, Warning, Fail):
            "wait a few seconds",
        /// The Service may not use the requested Lease.
        LeaseRefused(Service, Warning, MayFail):
            "correct kube-vip.io/leaseName",
        /// Only the service proxy serves a port.
        LeftToKubeProxy(Service, Note, Degraded):
            "keep kube-proxy running",
        /// MetalLB's speakers still announce the address.
        LeftToMetalLB(Service, Note, None):
            "remove them when you are ready",
        /// Another load balancer serves the Service, or will.
        LeftToOtherBalancer(Service, Note, None):
            "nothing, or take over with `svc_takeover`",
        /// The load balancer to which the Service is left has stopped.
        OtherBalancerStopped(Service, Warning, Fail):
            "start it again, or take over with `svc_takeover`",
        /// A macvlan or VLAN interface could not be created.
        LinkFailed(Service, Warning, Fail):
            "read the agent's log",
        /// A macvlan or VLAN interface does not exist yet.
        LinkPending(Service, Warning, Fail):
            "wait a few seconds",
        /// A DNS name in `loadbalancerIPs` does not resolve.
        NameNotFound(Service, Warning, MayFail):
            "check the name with `getent hosts`",
        /// The Service has no address yet.
        NoAddress(Service, Warning, Fail):
            "give it one, or a pool",
        /// No node may announce the address.
        NoEligibleNode(Service, Warning, Fail):
            "compare the node selector with the nodes' labels",
        /// No Pod serves.
        NoEndpoints(Service, Error, Fail):
            "compare the selector with the ready Pods",
        /// With policy Local, the owner has no Pod.
        NoLocalEndpoints(Service, Error, Fail):
            "let the address follow its Pods",
        /// No WireGuard tunnel has the address.
        NoTunnel(Service, Warning, Fail):
            "add one to the Secret",
        /// All its Pods are on nodes that do not answer.
        NodesUnreachable(Service, Error, Fail):
            "kubectl get nodes",
        /// The pool's rules leave no way to announce the address.
        NotAnnounced(Service, Warning, Fail):
            "correct the pool or its advertisements",
        /// This node cannot hold the address.
        NotOnThisNode(Service, Warning, MayFail):
            "check its interfaces",
        /// Another Service has the port.
        PortTaken(Service, Error, Fail):
            "choose another port or address",
        /// A port's protocol is not TCP, UDP or SCTP.
        ProtocolUnknown(Service, Warning, MayFail):
            "correct the port",
        /// A node uses the service proxy because of its firewall.
        ProxyFallback(Service, Warning, Degraded):
            "none needed, unless Pods must see the clients' addresses",
        /// A source range is invalid, and admits no client.
        SourceRangeRefused(Service, Warning, MayFail):
            "correct the range",
        /// `table-size` is ignored.
        TableSizeRefused(Service, Warning, None):
            "correct the annotation",
        /// A limit is reached.
        TooMany(Service, Warning, MayFail):
            "raise the limit, or use less",
        /// The router does not forward a port.
        UPnPFailed(Service, Warning, MayFail):
            "enable UPnP on the router",
    }

    "Only in events" {
        /// No suitable address is free.
        AddressPoolExhausted(Service, Error, Fail):
            "enlarge the pool",
        /// No pool applies to a Service.
        AddressPoolMissing(Service, Error, Fail):
            "add a pool, or request an address",
        /// A pool's definition is invalid.
        AddressPoolUnreadable(Service, Error, Fail):
            "correct the pool",
        /// Another controller keeps reverting kube-vip's writes.
        ChangedByOthers(Service, Warning, MayFail):
            "stop it, or use a load balancer class",
        /// A node has lost an address without shutting down.
        VirtualIPLost(Owner, Warning, MayFail):
            "read its agent's log",
    }
}
