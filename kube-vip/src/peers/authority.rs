//! Which agent is believed about what, by the owners and backends that this host has seen. No I/O.
//!
//! The transport proves who sends a record, not that the record is the sender's business.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::{Change, Symbol};
use tokio::time::Instant;

use crate::config::TransportAddr;
use crate::dataplane::World;
use crate::host::memory::pack;
use crate::plan::Frontend;

/// Time for a former owner's last sweep, of a million flows.
const SWEEP: Duration = Duration::from_secs(60);

/// Time for the last messages of a predecessor that this host has not seen as the owner.
const HANDOVER: Duration = Duration::from_secs(5);

/// Ages travel in whole seconds, and hosts apply a change at different moments.
const SKEW: Duration = Duration::from_secs(3);

/// A frontend remembers as many removed backends as it had backends, and at least this many.
const REMOVED: usize = 16;

/// The role that the sender of a record needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Role {
    /// It translates a frontend's connections to this backend.
    Translator(TransportAddr, SocketAddr),
    /// It has connections of a frontend.
    FrontendHost(TransportAddr),
    /// It runs this backend of a frontend.
    BackendHost(TransportAddr, SocketAddr),
    /// It owns a VIP now.
    Owner,
}

/// Present and past owners and backends.
#[derive(Default)]
pub(super) struct Authority {
    world: Arc<World>,
    /// With the end of each tenure.
    former_owners: BTreeMap<IpAddr, Vec<(Symbol, Instant)>>,
    /// The VIPs that this host has just taken, with the start of each tenure.
    owned: BTreeMap<IpAddr, Instant>,
    frontends: BTreeMap<TransportAddr, History>,
}

/// A frontend's backends since this agent first saw it.
struct History {
    since: Instant,
    present: Arc<Frontend>,
    /// The latest first.
    removed: VecDeque<SocketAddr>,
    /// Without expiry, because TCP connections outlast their backend's removal without limit.
    former_hosts: BTreeSet<Symbol>,
}

impl Authority {
    /// Takes up a new state of the maps.
    pub(super) fn observe(&mut self, world: &Arc<World>) {
        let (before, now) = (std::mem::replace(&mut self.world, Arc::clone(world)), Instant::now());
        self.former_owners.retain(|_, owners| {
            owners.retain(|(_, until)| now - *until < SWEEP);
            !owners.is_empty()
        });
        self.owned.retain(|_, since| now - *since < HANDOVER);
        for Change { key: vip, .. } in before.vips.changes(&world.vips) {
            if let Some(owner) = before.owner(vip).filter(|it| world.owner(vip) != Some(*it)) {
                self.former_owners.entry(*vip).or_default().push((owner, now));
            }
            match (before.owns(vip), world.owns(vip)) {
                (false, true) => self.owned.insert(*vip, now),
                (true, false) => self.owned.remove(vip),
                _ => None,
            };
        }
        for Change { key: port, new, .. } in before.frontends.changes(&world.frontends) {
            match new {
                Some(balanced) => self.observe_frontend(*port, &balanced.frontend),
                None => drop(self.frontends.remove(port)),
            }
        }
        if world.frontends.len() > 2 * before.frontends.len() {
            pack(&mut self.frontends);
        }
    }

    /// Takes up the present backends of one frontend.
    fn observe_frontend(&mut self, port: TransportAddr, frontend: &Arc<Frontend>) {
        let history = self.frontends.entry(port);
        history.and_modify(|it| it.advance(frontend)).or_insert_with(|| History {
            since: Instant::now(),
            present: Arc::clone(frontend),
            removed: VecDeque::new(),
            former_hosts: BTreeSet::new(),
        });
    }

    /// Whether a host has a role.
    pub(super) fn grants(&self, host: Symbol, role: Role) -> bool {
        match role {
            Role::Translator(port, server) => self.frontends.get(&port).is_some_and(|history| {
                // An owner is believed about any backend: its configuration may be newer or older than this host's.
                if self.is_recent_owner(host, port.0) {
                    return true;
                }
                // A watch may skip a short tenure. An owner's records are never overwritten.
                let is_new = self.owned.get(&port.0).is_some_and(|it| it.elapsed() < HANDOVER);
                is_new && history.had_backend(server)
            }),
            // The owner corrects strays of slots that lead to hosts without agent.
            Role::FrontendHost(port) => self.frontends.get(&port).is_some_and(|history| {
                self.is_recent_owner(host, port.0) || history.had_host(host)
            }),
            Role::BackendHost(port, server) => self.frontends.get(&port).is_some_and(|history| {
                match backends(&history.present).find(|(address, _)| *address == server) {
                    Some((_, Some(node))) => node == host,
                    // The owner may have an address that the configuration does not name.
                    Some((_, None)) => self.is_recent_owner(host, port.0),
                    None => history.removed.contains(&server) && history.had_host(host),
                }
            }),
            Role::Owner => self.world.is_owner(host),
        }
    }

    /// Whether a host owns a VIP, or may still be telling of its tenure.
    fn is_recent_owner(&self, host: Symbol, vip: IpAddr) -> bool {
        let mut former = self.former_owners.get(&vip).into_iter().flatten();
        self.world.owner(&vip) == Some(host)
            || former.any(|(owner, until)| *owner == host && until.elapsed() < SWEEP)
    }

    /// Whether a connection of that age began before the history of its frontend.
    pub(super) fn predates(&self, port: &TransportAddr, age: Duration) -> bool {
        self.frontends.get(port).is_some_and(|history| history.since.elapsed() < age + SKEW)
    }
}

impl History {
    fn advance(&mut self, next: &Arc<Frontend>) {
        if Arc::ptr_eq(&self.present, next) {
            return;
        }
        let before = std::mem::replace(&mut self.present, Arc::clone(next));
        let staying: HashSet<_> = backends(next).collect();
        let room = backends(&before).count().max(self.removed.len()).max(REMOVED);
        for (server, host) in backends(&before).filter(|it| !staying.contains(it)) {
            self.removed.truncate(room - 1);
            self.removed.push_front(server);
            self.former_hosts.extend(host);
        }
    }

    fn had_backend(&self, server: SocketAddr) -> bool {
        backends(&self.present).any(|(address, _)| address == server)
            || self.removed.contains(&server)
    }

    fn had_host(&self, host: Symbol) -> bool {
        let present = backends(&self.present).filter_map(|(_, node)| node);
        present.chain(self.former_hosts.iter().copied()).any(|node| node == host)
    }
}

/// All backends with their hosts, draining and unreachable ones included; without the map that
/// [`Frontend::served_by`] builds.
fn backends(frontend: &Frontend) -> impl Iterator<Item = (SocketAddr, Option<Symbol>)> {
    let pods = frontend.pods.iter().flat_map(|pods| {
        pods.balancer.backends.iter().filter(move |it| it.address.is_ipv4() == pods.v4)
    });
    let pods = pods.map(|it| (SocketAddr::new(it.address, it.port), it.node));
    frontend.backends.iter().map(|(address, it)| (*address, it.node)).chain(pods)
}
