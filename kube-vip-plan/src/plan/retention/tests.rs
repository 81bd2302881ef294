use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use super::*;
use crate::config::{Config, Protocol};
use crate::plan::{self, Backend, ForwardingPath};
use crate::view::View;

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 0, 9));
const DNS: TransportAddr = (VIP, 53, Protocol::Udp);
const HTTP: TransportAddr = (VIP, 80, Protocol::Tcp);
const ROOMY: MapState = MapState { is_crowded: false, is_synced: true };

/// The host `a` of a cluster with the ports [`DNS`] and [`HTTP`].
struct Host {
    retention: Retention,
    empty_plan: DataPlane,
    config: Arc<Config>,
    start: Instant,
    maps: MapState,
}

impl Host {
    fn new() -> Self {
        let text = "localPeer: {id: a, address: 10.0.0.1}\nelection: file\ninterface: eth0\nvip: 10.0.0.9\n\
                    loadBalancers: [{port: 80, bindToVip: true, backends: [{address: 10.0.0.1}]}]\n";
        let config = Arc::new(Config::parse(text, "test", "a").unwrap());
        let view = View::beginning(Arc::clone(&config), ServicePorts::new(), BTreeMap::new());

        let mut empty_plan = plan::plan(&view).dataplane;
        empty_plan.frontends = Frontends::new();
        Self {
            retention: Retention::default(),
            empty_plan,
            config,
            start: Instant::now(),
            maps: ROOMY,
        }
    }

    /// Plans `port` with a Pod on each of `hosts`, or no port if there are none.
    fn step(&mut self, second: u64, port: TransportAddr, hosts: &str) -> (DataPlane, Retained) {
        let mut desired = self.empty_plan.clone();
        let mut service_ports = ServicePorts::new();
        if !hosts.is_empty() {
            desired.frontends.insert(port, Arc::new(frontend_on(hosts)));
            service_ports.insert(port, Arc::new(self.config.load_balancers[0].clone()));
        }

        let now = self.start + Duration::from_secs(second);
        self.retention.observe(&service_ports, false, now);
        let (plan, retained) = self.retention.extend(&desired, self.maps, now);
        (plan.into_owned(), retained)
    }

    fn replaced_pods(&mut self, second: u64, hosts: &str) -> Vec<SocketAddr> {
        let (_, mut retained) = self.step(second, DNS, hosts);
        retained.replaced_pods.remove(&DNS).unwrap_or_default()
    }

    /// The number of backends that a port has at `second`, if it is kept after its Service has gone.
    fn kept_backends(&mut self, second: u64, port: TransportAddr) -> Option<usize> {
        let (plan, _) = self.step(second, port, "");
        plan.frontends.get(&port).map(|frontend| frontend.backends.len())
    }
}

fn pod_on(host: char) -> SocketAddr {
    SocketAddr::from(([10, 244, host as u8, 2], 53))
}

fn frontend_on(hosts: &str) -> Frontend {
    let mut frontend = Frontend::default();
    for host in hosts.chars() {
        let path = if host == 'a' { ForwardingPath::Here } else { ForwardingPath::Peer };
        let backend = Backend::new(Some(host.to_string().as_str().into()), 1, path);
        frontend.backends.insert(pod_on(host), backend);
    }
    frontend
}

#[test]
fn a_replaced_pod_stays_until_the_hosts_have_converged() {
    let mut host = Host::new();
    assert_eq!(host.replaced_pods(0, "a"), []);
    assert_eq!(host.replaced_pods(1, "b"), [pod_on('a')]);
    assert_eq!(host.replaced_pods(2, "b"), [pod_on('a')]);
    assert_eq!(host.retention.next_deadline(), Some(host.start + Duration::from_secs(3)));

    let (_, retained) = host.step(3, DNS, "b");
    assert_eq!(retained.expired, [DNS].into());
    assert!(retained.replaced_pods.is_empty());
}

#[test]
fn a_replaced_pod_stays_although_a_third_host_keeps_a_pod() {
    let mut host = Host::new();
    host.replaced_pods(0, "ab");
    assert_eq!(host.replaced_pods(1, "bc"), [pod_on('a')]);
}

#[test]
fn a_scale_down_keeps_no_pod() {
    let mut host = Host::new();
    host.replaced_pods(0, "ab");
    assert_eq!(host.replaced_pods(1, "b"), []);
}

#[test]
fn a_removed_tcp_port_serves_then_drains_then_leaves() {
    let mut host = Host::new();
    host.step(0, HTTP, "ab");

    let kept = [10, 11, 12, 39, 40].map(|second| host.kept_backends(second, HTTP));
    assert_eq!(kept, [Some(2), Some(2), Some(0), Some(0), None]);
    assert_eq!(host.retention.next_deadline(), None);
}

#[test]
fn a_removed_udp_port_does_not_drain() {
    let mut host = Host::new();
    host.step(0, DNS, "ab");
    assert_eq!([10, 12].map(|second| host.kept_backends(second, DNS)), [Some(2), None]);
}

#[test]
fn crowded_maps_keep_no_removed_port() {
    let mut host = Host::new();
    host.step(0, HTTP, "ab");

    host.maps.is_crowded = true;
    assert_eq!(host.kept_backends(1, HTTP), None);
}
