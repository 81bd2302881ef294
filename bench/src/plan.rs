//! Measures incremental planning of one Service change among thousands.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use kube_vip::config::{Backend, Config, Protocol, Service, TransportAddr, Vip};
use kube_vip::plan::{PreviousPlan, plan, replan};
use kube_vip::view::{Hop, Link, Mac, View, VipRole};
use kube_vip_kubernetes::services::Name;

use crate::measure::Samples;

pub(crate) const NAME: &str = "10000 Services: to plan a change of one, p99";

const SERVICES: u16 = 10_000;

/// Number of Services that are added, acquired and removed.
const CHANGES: u16 = 200;

const FILE: &str = "
localPeer: {id: n1, address: 10.0.0.1}
remotePeers: [{id: n2, address: 10.0.0.2}, {id: n3, address: 10.0.0.3}]
interface: eth0
vip: 10.0.0.100
loadBalancers:
- {name: web, port: 80, bindToVip: true, backends: [{address: 10.0.0.2, port: 8080}]}
";

/// Milliseconds. Each Service has three Pods, and its address is this host's.
pub(crate) fn measure() -> Result<Samples> {
    let mut view = beginning()?;
    for number in 0..SERVICES {
        come(&mut view, number);
        own(&mut view, number);
    }
    let mut desired = plan(&view);
    let mut times = Samples::default();
    for number in 0..CHANGES {
        let new = SERVICES + number;
        let old = number * (SERVICES / CHANGES);
        let changes: [&dyn Fn(&mut View); 3] =
            [&|view| come(view, new), &|view| own(view, new), &|view| go(view, old)];
        for change in changes {
            let before = view.clone();
            change(&mut view);
            let started = Instant::now();
            let new = replan(&view, Some(PreviousPlan { view: &before, desired: &desired }));
            times.add(started.elapsed().as_secs_f64() * 1e3);
            desired = new;
        }
    }
    ensure!(desired == plan(&view), "the incremental plan differs from a full plan");
    Ok(times)
}

fn beginning() -> Result<View> {
    let mut config = Config::parse(FILE, "bench", "n1")?;
    // Keep the file's load balancer off the Services' VIPs.
    config.load_balancers[0].vips = Some(config.vips.addresses().copied().collect());
    let mac = |host| Mac([2, 0, 0, 0, 0, host]);
    let link =
        Link { index: 2, mac: mac(1), mtu: 1500, up: true, carrier: true, ..Link::default() };
    let links = BTreeMap::from([("eth0".to_owned(), link)]);
    let mut view = View::beginning(Arc::new(config), Default::default(), links);
    let hop = |host| Hop::Neighbour { mac: mac(host), interface: 2 };
    view.hops = [2, 3].map(|host| (Ipv4Addr::new(10, 0, 0, host).into(), hop(host))).into();
    Ok(view)
}

fn vip(number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    Ipv4Addr::new(10, 2, high, low).into()
}

fn name(number: u16) -> Name {
    Name { namespace: "shop".into(), name: vip(number).to_string().into() }
}

fn place(number: u16) -> TransportAddr {
    (vip(number), 80, Protocol::Tcp)
}

fn come(view: &mut View, number: u16) {
    let vip = vip(number);
    let config = Arc::make_mut(&mut view.config);
    let mut balancer = config.load_balancers[0].clone();
    let pod = |host: u8| {
        let [high, low] = number.to_be_bytes();
        let address = Ipv4Addr::new(10, 10 + host, high, low).into();
        Backend { address, port: 8080, weight: 1, node: Some(format!("n{host}").into()) }
    };
    balancer.backends = [1, 2, 3].map(pod).into();
    balancer.vips = Some(vec![vip]);
    config.vips.insert(vip, Vip::default());
    config.add_service(Arc::new(Service {
        name: name(number),
        uid: "".into(),
        policy: "Cluster".into(),
        vips: vec![vip],
        ports: Vec::new(),
        last_owner: None,
        true_status: None,
        troubles: Vec::new(),
    }));
    view.ports.insert(place(number), Arc::new(balancer));
}

fn own(view: &mut View, number: u16) {
    view.standings.insert(vip(number), VipRole::Owner { epoch: 1 });
    view.links.values_mut().for_each(|link| link.addresses.push(vip(number).into()));
}

fn go(view: &mut View, number: u16) {
    let vip = vip(number);
    let config = Arc::make_mut(&mut view.config);
    config.vips.remove(&vip);
    config.services.remove(&name(number));
    view.ports.remove(&place(number));
    view.standings.remove(&vip);
}
