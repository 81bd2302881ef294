//! Who reaches whom: on the link, at the peer port, and at the API server.

use std::collections::BTreeSet;

/// The faults of the network. Each side of the link has a client.
#[derive(Clone, Debug, Default)]
pub(super) struct Network {
    pub(super) is_api_down: bool,
    pub(super) without_api: BTreeSet<usize>,
    /// Hosts whose peer port is filtered.
    pub(super) without_port: BTreeSet<usize>,
    /// The hosts on the second side of a partitioned link. The API server is on the first.
    pub(super) apart: BTreeSet<usize>,
    /// Hosts that send but receive nothing.
    pub(super) deaf: BTreeSet<usize>,
    /// Nothing passes from the first host to the second.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// The switch passes no frames between hosts, but a router passes packets.
    pub(super) is_isolating: bool,
    /// The addresses are announced as routes.
    pub(super) is_routed: bool,
    /// A move of the addresses ends their connections.
    pub(super) is_proxied: bool,
    /// Otherwise there is one, on the first side.
    pub(super) lacks_gateway: bool,
    pub(super) ping: Ping,
}

/// What the hosts' firewalls do with liveness probes.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Ping {
    #[default]
    Allowed,
    OncePerSecond,
    Blocked,
}

impl Network {
    pub(super) fn side(&self, host: usize) -> usize {
        self.apart.contains(&host).into()
    }

    pub(super) fn passes_packets(&self, from: usize, to: usize) -> bool {
        self.side(from) == self.side(to)
            && !self.deaf.contains(&to)
            && !self.cuts.contains(&(from, to))
    }

    pub(super) fn passes_frames(&self, from: usize, to: usize) -> bool {
        self.passes_packets(from, to) && !self.is_isolating && !self.is_routed
    }

    pub(super) fn passes_datagrams(&self, from: usize, to: usize) -> bool {
        self.passes_packets(from, to) && !self.without_port.contains(&to)
    }

    pub(super) fn reaches_api(&self, host: usize) -> bool {
        let faults = [&self.without_api, &self.apart, &self.deaf];
        !self.is_api_down && faults.iter().all(|hosts| !hosts.contains(&host))
    }

    /// Whether the client on a side sees a host's announcements. A router or hub sees those of both sides.
    pub(super) fn is_visible(&self, host: usize, side: usize) -> bool {
        self.is_routed || self.side(host) == side
    }
}
