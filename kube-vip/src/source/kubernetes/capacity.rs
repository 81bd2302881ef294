//! Room for Services in maps, whose sizes stay as they were when the agent started.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;

use kube_vip_kubernetes::services::{Services, Slices};

use super::ports::TABLE_SIZE;
use crate::config::{Backend, Limits, LoadBalancer, Protocol, TableSize, TransportAddr};

/// As many ports and backends as maps have room for, unless the settings come to more, or three quarters of it
/// are taken at the start: other maps are other programs, which the kernel has to look at once more. A map of counters
/// costs it two microseconds for each backend.
const FRONTENDS: u32 = 4096;
const BACKENDS: u32 = 16384;

/// So many of one namespace have room made for them at the start, or the memory of all nodes would be anybody's.
const FRONTENDS_OF_ONE: usize = 1 << 15;
const BACKENDS_OF_ONE: usize = 1 << 17;

/// The backends of all ports together are so many times what there is room for: Services may have the same ones.
const SHARED: usize = 16;

/// Connections to API servers that a node may have, of each kind. Five thousand nodes with a few each, on
/// the last of three servers, have fewer; the maps take half of the memory that they take otherwise.
const OF_API_SERVERS: u32 = 32768;

/// What helps where they are not enough.
pub(super) const MORE: &str =
    "an agent that is restarted makes room for twice as many as there are";

/// Slots that the larger ones among the Services' tables have beyond the usual ones. Each takes eight bytes of the
/// kernel's memory on each node.
pub(super) const SLOTS: usize = 1 << 24;

/// Those of one table.
pub(super) fn larger(size: TableSize) -> usize {
    size.slots().saturating_sub(TABLE_SIZE.slots()) as usize
}

/// Those of a port on all of its addresses.
pub(super) fn slots(balancer: &LoadBalancer) -> usize {
    larger(balancer.table_size) * balancer.vips.as_ref().map_or(0, Vec::len)
}

/// What there is room for where nobody knows of any Service yet.
pub(super) fn usual(limits: &Limits) -> Limits {
    Limits {
        frontends: limits.frontends.max(FRONTENDS),
        backends: limits.backends.max(BACKENDS + FRONTENDS),
        ..limits.clone()
    }
}

/// The backends that Pods may use. One per port is reserved for the service proxy, so delegation never fails.
pub(super) fn for_pods(limits: &Limits) -> usize {
    limits.backends.saturating_sub(limits.frontends) as usize
}

/// What there is room for where no Services are served.
pub(super) fn of_api_servers(limits: &Limits) -> Limits {
    let most = OF_API_SERVERS;
    Limits { flows: most, half_open: most, nat: most, ..limits.clone() }
}

/// As [`usual`], or twice as much as those need that there are, where they would leave little of it.
pub(super) fn of(limits: &Limits, known: Option<(&Services, &Slices)>) -> Limits {
    let limits = usual(limits);
    let Some((services, slices)) = known else { return limits };
    let mut all: HashMap<&str, (usize, usize)> = HashMap::new();
    for (name, service) in services.iter() {
        let served = slices.of(name).iter().map(|slice| slice.ports.len() * slice.backends.len());
        let (ports, backends) = all.entry(&name.namespace).or_default();
        // Each may have an address of either IP version.
        *ports += 2 * service.ports.len();
        *backends += served.sum::<usize>();
    }
    let ports = all.values().map(|(ports, _)| (*ports).min(FRONTENDS_OF_ONE)).sum();
    let backends = all.values().map(|(_, backends)| (*backends).min(BACKENDS_OF_ONE)).sum();
    let room = |usual: u32, need: usize| match need > usual as usize / 4 * 3 {
        true => u32::try_from((2 * need).next_power_of_two()).unwrap_or(u32::MAX),
        false => usual,
    };
    let frontends = room(limits.frontends, ports);
    let backends = room(for_pods(&limits) as u32, backends).saturating_add(frontends);
    Limits { frontends, backends, ..limits }
}

/// The backends so far. Several Services may have the same, which is looked at only where they would be too many
/// otherwise.
#[derive(Default)]
pub(super) struct Backends {
    /// Of all ports together.
    most: usize,
    different: Option<HashSet<Server>>,
    /// What the Service has added that is being looked at.
    new: New,
}

type Server = (Protocol, SocketAddr);

#[derive(Default)]
struct New {
    most: usize,
    ports: Vec<(Protocol, Arc<[Backend]>)>,
    different: Vec<Server>,
}

fn servers(protocol: Protocol, all: &[Backend]) -> impl Iterator<Item = Server> + '_ {
    all.iter().map(move |it| (protocol, SocketAddr::new(it.address, it.port)))
}

impl Backends {
    /// Room for so many more, whatever others have.
    pub(super) fn spare(&self, room: usize) -> usize {
        if self.different.is_some() { 0 } else { room.saturating_sub(self.most + 1) }
    }

    /// Adds those of one more port, unless there is no room; `others` are the ports of Services that have been added.
    pub(super) fn take(
        &mut self,
        port: &LoadBalancer,
        others: &BTreeMap<TransportAddr, Arc<LoadBalancer>>,
        room: usize,
    ) -> bool {
        let (protocol, all, new) = (port.protocol, &port.backends, &mut self.new);
        let most = self.most + all.len();
        if self.different.is_none() && most < room {
            self.most = most;
            new.most += all.len();
            new.ports.push((protocol, Arc::clone(all)));
            return true;
        }
        if most >= SHARED * room {
            return false;
        }
        let different = self.different.get_or_insert_with(|| {
            let mut known: HashSet<Server> =
                others.values().flat_map(|it| servers(it.protocol, &it.backends)).collect();
            let added = new.ports.iter().flat_map(|(protocol, all)| servers(*protocol, all));
            new.different.extend(added.filter(|it| known.insert(*it)));
            known
        });
        let more: Vec<Server> =
            servers(protocol, all).filter(|it| !different.contains(it)).collect();
        if different.len() + more.len() >= room {
            return false;
        }
        different.extend(&more);
        new.different.extend(more);
        self.most = most;
        new.most += all.len();
        true
    }

    /// A Service has been looked at: it stays, or what it has added goes again.
    pub(super) fn end(&mut self, stays: bool) {
        let New { most, different, .. } = std::mem::take(&mut self.new);
        if !stays {
            self.most -= most;
            if let Some(all) = &mut self.different {
                for server in &different {
                    all.remove(server);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kube_vip_kubernetes::services::{Name, Port, Service};

    use super::*;
    use crate::config::Config;

    #[test]
    fn there_is_room_for_services_before_any_is_known_and_for_twice_as_many_as_there_are() {
        let (limits, port) = (Limits::default(), Port { port: 80, ..Port::default() });
        let services = |count: usize| -> Services {
            let name = |it: usize| Name { namespace: "".into(), name: it.to_string().into() };
            let service = Service { ports: vec![port.clone()], ..Service::default() };
            (0..count).map(|it| (name(it), Arc::new(service.clone()))).collect()
        };
        let frontends = |count| of(&limits, Some((&services(count), &Slices::default()))).frontends;
        assert_eq!(of(&limits, None), usual(&limits));
        assert_eq!([10, 1536, 1537].map(frontends), [FRONTENDS, FRONTENDS, 2 * FRONTENDS]);
        assert_eq!([10_000, 100_000].map(frontends), [65_536, 65_536], "they are one namespace's");
    }

    #[test]
    fn services_may_have_the_same_backends_but_not_without_bound() {
        let backend = |number: u32| Backend {
            address: std::net::Ipv4Addr::from(number).into(),
            port: 80,
            weight: 1,
            node: None,
        };
        let text = "localPeer: {id: a, address: 10.0.0.1}\ninterface: eth0\nvip: 10.0.0.9\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.2}]}]\n";
        let mut balancer = Config::parse(text, "test", "a").unwrap().load_balancers[0].clone();
        balancer.backends = (0..50).map(backend).collect();
        let (mut backends, mut others, room) = (Backends::default(), BTreeMap::new(), 100);
        let mut count = 0;
        while backends.take(&balancer, &others, room) {
            count += 1;
            let vip = std::net::Ipv4Addr::from(count).into();
            others.insert((vip, 80, Protocol::Tcp), Arc::new(balancer.clone()));
        }
        assert_eq!(count as usize, SHARED * room / 50 - 1);
    }
}
