//! Authorizes replicated records against the current and past owners and backends. No I/O.
//!
//! The transport authenticates a record's sender, but does not check that it may send that record.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::{Change, Symbol};
use tokio::time::Instant;

use crate::config::TransportAddr;
use crate::drivers::dataplane::MapSnapshot;
use crate::linux::memory::pack;
use crate::plan::Frontend;

/// How long a former owner's records are accepted: enough to replicate a million flows.
const FORMER_OWNER_GRACE: Duration = Duration::from_secs(60);

/// How long after a takeover records are accepted from a predecessor that this host never saw as the owner.
const TAKEOVER_GRACE: Duration = Duration::from_secs(5);

/// Tolerance for flow ages, which are sent in whole seconds by hosts that apply changes at different times.
const SKEW: Duration = Duration::from_secs(3);

/// A frontend remembers as many removed backends as it had backends, and at least this many.
const MIN_REMOVED_HISTORY: usize = 16;

/// A frontend remembers this many hosts that have left the cluster, in case they return.
const MAX_DEPARTED_HOSTS: usize = 64;

/// The role that the sender of a record needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Role {
    /// The sender performs NAT from this frontend to this backend.
    PerformsNat(TransportAddr, SocketAddr),
    /// The sender serves connections of this frontend.
    ServesFrontend(TransportAddr),
    /// The sender runs this backend of the frontend.
    RunsBackend(TransportAddr, SocketAddr),
    /// The sender currently owns a VIP.
    OwnsVip,
}

/// Present and past owners and backends.
#[derive(Default)]
pub(super) struct Authority {
    snapshot: Arc<MapSnapshot>,
    /// Each VIP's recent owners, with the time at which they lost it.
    former_owners: BTreeMap<IpAddr, Vec<(Symbol, Instant)>>,
    /// The VIPs that this host has just acquired, with the acquisition time.
    takeover_times: BTreeMap<IpAddr, Instant>,
    frontends: BTreeMap<TransportAddr, History>,
}

/// A frontend's backends since this agent first saw it.
struct History {
    first_seen: Instant,
    current: Arc<Frontend>,
    /// Removed backends, newest first.
    removed: VecDeque<SocketAddr>,
    /// Hosts of removed backends. They stay while in the cluster, because TCP connections can outlive a backend's
    /// removal indefinitely.
    former_hosts: BTreeSet<Symbol>,
}

impl Authority {
    /// Records how the VIPs' owners and the frontends' backends have changed in a new `snapshot` of the data plane.
    /// This history decides which replicated flows a peer is allowed to send.
    pub(super) fn observe(&mut self, snapshot: &Arc<MapSnapshot>) {
        let before = std::mem::replace(&mut self.snapshot, Arc::clone(snapshot));
        let now = Instant::now();

        self.forget_expired(now);
        self.observe_owners(&before, snapshot, now);
        self.observe_frontends(&before, snapshot);
    }

    /// Records the backends of the frontends that have changed between two snapshots, and forgets the removed
    /// frontends.
    fn observe_frontends(&mut self, before: &MapSnapshot, after: &MapSnapshot) {
        for Change { key: port, new, .. } in before.frontends.changes(&after.frontends) {
            if let Some(entry) = new {
                self.observe_frontend(*port, &entry.frontend);
            } else {
                self.frontends.remove(port);
            }
        }

        // Inserting many keys in order leaves the nodes of a B-tree half empty. Repacking it saves memory.
        let has_grown_much = after.frontends.len() > 2 * before.frontends.len();
        if has_grown_much {
            pack(&mut self.frontends);
        }
    }

    /// Forgets the changes of owner whose grace period is over.
    fn forget_expired(&mut self, now: Instant) {
        self.former_owners.retain(|_, owners| {
            owners.retain(|(_, lost_at)| now - *lost_at < FORMER_OWNER_GRACE);
            !owners.is_empty()
        });
        self.takeover_times.retain(|_, since| now - *since < TAKEOVER_GRACE);
    }

    /// Records the former owners of the VIPs that have moved, and since when this host has owned its VIPs.
    fn observe_owners(&mut self, before: &MapSnapshot, after: &MapSnapshot, now: Instant) {
        for Change { key: vip, .. } in before.vips.changes(&after.vips) {
            if let Some(owner) = before.owner(vip)
                && after.owner(vip) != Some(owner)
            {
                self.former_owners.entry(*vip).or_default().push((owner, now));
            }

            let was_owned = before.owns(vip);
            let is_owned = after.owns(vip);
            if is_owned && !was_owned {
                self.takeover_times.insert(*vip, now);
            } else if was_owned && !is_owned {
                self.takeover_times.remove(vip);
            }
        }
    }

    /// Records the current backends of one frontend.
    fn observe_frontend(&mut self, port: TransportAddr, frontend: &Arc<Frontend>) {
        if let Some(history) = self.frontends.get_mut(&port) {
            history.record_version(frontend, &self.snapshot);
            return;
        }

        let history = History {
            first_seen: Instant::now(),
            current: Arc::clone(frontend),
            removed: VecDeque::new(),
            former_hosts: BTreeSet::new(),
        };
        self.frontends.insert(port, history);
    }

    /// Whether `host` has, or recently had, the `role` that entitles it to send a replicated record.
    pub(super) fn grants(&self, host: Symbol, role: Role) -> bool {
        match role {
            Role::PerformsNat(port, server) => self.accepts_nat_flow_from(host, port, server),
            Role::ServesFrontend(port) => self.may_serve_frontend(host, port),
            Role::RunsBackend(port, server) => self.may_run_backend(host, port, server),
            Role::OwnsVip => self.snapshot.is_owner(host),
        }
    }

    /// Whether to accept a replicated NAT flow from the peer `host`. The flow goes from the frontend `port` to the
    /// backend `server`. Only the VIP's owner performs NAT, so `host` must be a current or recent owner.
    fn accepts_nat_flow_from(&self, host: Symbol, port: TransportAddr, server: SocketAddr) -> bool {
        let Some(history) = self.frontends.get(&port) else { return false };
        let (vip, ..) = port;

        // Accept any backend from an owner, whose configuration may be newer or older than this host's.
        if self.is_recent_owner(host, vip) {
            return true;
        }

        // The previous owner may have held the VIP too briefly for this host to notice. So just after a takeover,
        // accept any sender if the backend is known. That is safe, since a replicated flow never replaces one in the
        // owner's NAT table.
        let is_just_taken_over =
            self.takeover_times.get(&vip).is_some_and(|since| since.elapsed() < TAKEOVER_GRACE);
        is_just_taken_over && history.had_backend(server)
    }

    /// Whether `host` may have connections of `frontend`, because it has or had one of its backends, or owns its VIP.
    ///
    /// The VIP's owner counts because it handles the connections of backends on hosts without an agent.
    fn may_serve_frontend(&self, host: Symbol, frontend: TransportAddr) -> bool {
        let Some(history) = self.frontends.get(&frontend) else { return false };
        let (vip, ..) = frontend;
        self.is_recent_owner(host, vip) || history.had_host(host)
    }

    /// Whether `host` runs, or has run, the backend `server` of `frontend`.
    fn may_run_backend(&self, host: Symbol, frontend: TransportAddr, server: SocketAddr) -> bool {
        let Some(history) = self.frontends.get(&frontend) else { return false };
        let (vip, ..) = frontend;

        let current_backend = backends(&history.current).find(|(address, _)| *address == server);
        match current_backend {
            Some((_, Some(backend_host))) => backend_host == host,
            // The backend is on no known host. It may be on the VIP's owner, at an address that the configuration does
            // not list for that host.
            Some((_, None)) => self.is_recent_owner(host, vip),
            // The backend is no longer part of the frontend.
            None => history.removed.contains(&server) && history.had_host(host),
        }
    }

    /// Whether a host owns a VIP, or lost it so recently that it may still be replicating flows.
    fn is_recent_owner(&self, host: Symbol, vip: IpAddr) -> bool {
        if self.snapshot.owner(&vip) == Some(host) {
            return true;
        }

        let Some(former) = self.former_owners.get(&vip) else { return false };
        former
            .iter()
            .any(|(owner, lost_at)| *owner == host && lost_at.elapsed() < FORMER_OWNER_GRACE)
    }

    /// Whether a connection of this `age` may have begun before this agent first saw its frontend, `port`.
    ///
    /// Ages are imprecise, because they are sent in whole seconds by hosts that apply changes at different times.
    /// [`SKEW`] allows for that.
    pub(super) fn predates_first_sighting(&self, port: &TransportAddr, age: Duration) -> bool {
        self.frontends.get(port).is_some_and(|history| history.first_seen.elapsed() < age + SKEW)
    }
}

impl History {
    /// Makes `next` the current version of the frontend.
    ///
    /// The backends that it no longer has are remembered, with their hosts. They may still have connections, for which
    /// peers may report flows.
    fn record_version(&mut self, next: &Arc<Frontend>, snapshot: &MapSnapshot) {
        let previous = std::mem::replace(&mut self.current, Arc::clone(next));
        let has_same_backends = backends(&previous).eq(backends(next));
        if has_same_backends {
            return;
        }

        // To bound memory, forget the hosts that have left the cluster once there are too many of them.
        if self.former_hosts.len() > snapshot.nodes.len() + MAX_DEPARTED_HOSTS {
            self.former_hosts.retain(|host| snapshot.nodes.contains_key(host.as_str()));
        }

        self.remember_removed_backends(&previous, next);
    }

    /// Remembers the backends that a frontend had `before` a change but not `after` it, and their hosts. If the list of
    /// removed backends is full, its oldest entries make room.
    fn remember_removed_backends(&mut self, before: &Frontend, after: &Frontend) {
        // The list must have room for all backends that this change can remove, and for as many as it has already.
        let max_removals = backends(before).count();
        let capacity = max_removals.max(self.removed.len()).max(MIN_REMOVED_HISTORY);

        let remaining: HashSet<_> = backends(after).collect();
        for (address, host) in backends(before) {
            if remaining.contains(&(address, host)) {
                continue;
            }

            // If the list is full, drop its oldest entry, which is at the back.
            self.removed.truncate(capacity - 1);
            self.removed.push_front(address);
            if let Some(host) = host {
                self.former_hosts.insert(host);
            }
        }
    }

    fn had_backend(&self, server: SocketAddr) -> bool {
        backends(&self.current).any(|(address, _)| address == server)
            || self.removed.contains(&server)
    }

    fn had_host(&self, host: Symbol) -> bool {
        backends(&self.current).any(|(_, node)| node == Some(host))
            || self.former_hosts.contains(&host)
    }
}

/// Iterates over all of a frontend's backends, including draining and unreachable ones, without allocating. Each comes
/// with the name of its host, if that is known.
fn backends(frontend: &Frontend) -> impl Iterator<Item = (SocketAddr, Option<Symbol>)> {
    // A Service's Pods are kept apart from the other backends, in the optional `pods`. That lists the Pods of both IP
    // families, and `v4` says which family this frontend has.
    let pods_of_family = frontend.pods.iter().flat_map(|pod_list| {
        pod_list.balancer.backends.iter().filter(move |pod| pod.address.is_ipv4() == pod_list.v4)
    });
    let pod_backends = pods_of_family.map(|pod| (SocketAddr::new(pod.address, pod.port), pod.node));
    frontend.backends.iter().map(|(address, backend)| (*address, backend.node)).chain(pod_backends)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Protocol;
    use crate::plan::{Backend, ForwardingPath};

    #[test]
    fn only_former_hosts_outside_the_cluster_are_forgotten() {
        let snapshot =
            MapSnapshot { nodes: [("n0".to_owned(), 2)].into(), ..MapSnapshot::default() };
        let mut authority = Authority { snapshot: Arc::new(snapshot), ..Authority::default() };
        let port = (IpAddr::from([192, 0, 2, 1]), 80, Protocol::Tcp);

        for number in 0..200 {
            let backend = Backend::new(Some(format!("n{number}").into()), 1, ForwardingPath::Peer);
            let backends = [(SocketAddr::from(([10, 0, 0, number], 80)), backend)].into();
            authority
                .observe_frontend(port, &Arc::new(Frontend { backends, ..Frontend::default() }));
        }

        assert!(authority.grants("n0".into(), Role::ServesFrontend(port)));
        assert!(!authority.grants("n1".into(), Role::ServesFrontend(port)));
    }
}
