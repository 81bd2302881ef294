use std::collections::BTreeMap;
use std::time::Duration;

use kube_vip_kubernetes::nodes::{Node, Nodes};
use kube_vip_kubernetes::services::{IngressPort, Port, Slice};
use nix::time::{ClockId, clock_gettime};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use tokio::sync::watch;

use super::*;
use crate::config::Backend;
use crate::settings::{Manager, resolve};
use crate::sources::duplicates::{ProbeResult, ProbeResults, ProbeTargets};
use crate::sources::kubernetes::control_plane;
use crate::sources::links::Links;
use crate::sources::routes::next_hops::NextHops;
use crate::testing::link;
use crate::view::Mac;

/// The part of an agent that turns Services into a configuration.
struct Agent {
    catalog: Catalog,
    claims: Claims,
    asked: watch::Receiver<ProbeTargets>,
    current: (Config, ServicePorts),
}

/// The inputs that stay fixed during a test.
struct Cluster {
    manager: Manager,
    nodes: Nodes,
    links: Links,
    plain: Config,
}

static NO_NAMES: Names = Names::new();
static UNTOLD: BTreeMap<String, Vec<IpAddr>> = BTreeMap::new();
const CONTROL_PLANE: [IpAddr; 1] = [address(2)];

const fn address(number: u8) -> IpAddr {
    IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, number))
}

impl Cluster {
    fn new(elect_each: bool, frontends: u32) -> Self {
        let words = [
            ("vip_arp", "true"),
            ("svc_enable", "true"),
            ("cp_enable", "true"),
            ("address", "10.0.0.2"),
            ("vip_nodename", "n1"),
            ("svc_election", if elect_each { "true" } else { "false" }),
        ];
        let words = words.map(|(name, text)| (name.to_owned(), text.to_owned()));
        let manager = resolve(&Vec::new(), &words.into(), None).manager().unwrap();
        let addresses = vec![address(1)];
        let node = Node { addresses: addresses.clone(), ..Node::default() };
        let nodes = Nodes::from([("n1".to_owned(), node)]);
        let host = control_plane::Host { device: None, interface: "eth0".to_owned(), addresses };
        let mut plain = control_plane::config(&manager, &CONTROL_PLANE, &host, &nodes).unwrap();
        services::prepare(&mut plain);
        (plain.limits.frontends, plain.limits.backends) = (frontends, frontends + 100_000);
        let links = [("eth0".to_owned(), link(2, &["10.0.0.1/24"]))].into();
        Self { manager, nodes, links, plain }
    }

    fn terms<'a>(&'a self, claims: &'a Claims) -> EvaluationInputs<'a> {
        let admission_inputs = AdmissionInputs {
            wireguard: None,
            pools: None,
            rules: self.manager.services.as_ref().unwrap(),
            nodes: &self.nodes,
            node_link_addresses: &UNTOLD,
            links: &self.links,
            next_hops: NextHops::default(),
            interface: "eth0",
            control_plane: &CONTROL_PLANE,
            api_server_url: None,
            dns_names: &NO_NAMES,
        };
        EvaluationInputs { claims, admission_inputs, vip_device: Holding::Interface, leases: &[] }
    }
}

impl Agent {
    fn new(cluster: &Cluster, answers: &watch::Sender<ProbeResults>) -> Self {
        let (claims, asked) = Claims::detached(answers.subscribe());
        let current = (cluster.plain.clone(), ServicePorts::new());
        let mut agent = Self { catalog: Catalog::default(), claims, asked, current };
        agent.evaluate(cluster, (&Services::new(), &Slices::default()));
        agent
    }

    fn evaluate(&mut self, cluster: &Cluster, known: (&Services, &Slices)) {
        let mut config = cluster.plain.clone();
        let ports = self.catalog.add_all(&mut config, &cluster.terms(&self.claims), known);
        self.current = (config, ports);
    }

    /// Returns whether an incremental update was enough.
    fn revise(
        &mut self,
        cluster: &Cluster,
        known: (&Services, &Slices),
        since: &Delta<'_>,
    ) -> bool {
        let terms = cluster.terms(&self.claims);
        let dirty_addresses = self.claims.take_dirty_addresses();
        if dirty_addresses.is_empty()
            && since.previous_services == *known.0
            && let Some(ports) =
                self.catalog.apply_endpoint_changes(known.1, &since.services_with_changed_slices)
        {
            self.current.1.extend(ports);
            return true;
        }
        let revised = self.catalog.evaluate_incrementally(
            &self.current,
            &terms,
            known,
            since,
            &dirty_addresses,
        );
        let is_revised = revised.map(|revised| self.current = revised).is_some();
        if !is_revised {
            self.evaluate(cluster, known);
        }
        is_revised
    }
}

#[derive(Clone, Debug)]
enum Event {
    Service(u8, Option<Arc<Service>>),
    /// The owner writes the status.
    Status(u8),
    Pods(u8, u8),
    Answer(u8, Option<bool>),
    Look,
}

fn name(number: u8) -> Name {
    Name { namespace: format!("ns{}", number % 2).into(), name: format!("s{number}").into() }
}

fn port(number: u16) -> Port {
    Port { name: number.to_string().into(), protocol: "TCP".into(), port: number }
}

/// Draws from few addresses and ports, including a node's and the control plane's, so that Services conflict.
fn service() -> impl Strategy<Value = Service> {
    let ports = proptest::sample::subsequence(vec![80_u16, 81, 82], 1..3);
    let rarely = || proptest::bool::weighted(0.15);
    let parts = (vec(1..9_u8, 0..3), vec(1..9_u8, 0..2), ports, [rarely(), rarely(), rarely()]);
    parts.prop_map(|(requests, published, ports, [is_foreign, flushes, is_elsewhere])| {
        let requests: Vec<String> = requests.iter().map(|it| address(*it).to_string()).collect();
        let annotations = [
            ("loadbalancerIPs", &*requests.join(",")),
            ("flush-conntrack", if flushes { "true" } else { "false" }),
            ("serviceInterface", if is_elsewhere { "auto" } else { "" }),
        ];
        Service {
            annotations: annotations.into(),
            class: is_foreign.then(|| "other".to_owned()),
            ingress: published.into_iter().map(|it| ingress(address(it), &[])).collect(),
            ports: ports.into_iter().map(port).collect(),
            ..Service::default()
        }
    })
}

fn ingress(address: IpAddr, ports: &[IngressPort]) -> Ingress {
    Ingress { place: address.to_string().into(), ports: ports.to_vec() }
}

fn slice(service: u8, pods: u8) -> Slice {
    let pod = |number| Backend {
        address: [10, 1, service, number].into(),
        port: 80,
        weight: 1,
        node: Some("n1".into()),
    };
    let ports = [80, 81, 82].map(port).into();
    Slice {
        name: name(service).name[..].into(),
        ports,
        backends: (0..pods).map(pod).collect(),
        lacks: None,
    }
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..6_u8, option::weighted(0.85, service())).prop_map(|(it, new)| Event::Service(it, new.map(Arc::new))),
        2 => (0..6_u8).prop_map(Event::Status),
        3 => (0..6_u8, 0..4_u8).prop_map(|(it, pods)| Event::Pods(it, pods)),
        3 => (1..9_u8, option::weighted(0.9, proptest::bool::weighted(0.15)))
            .prop_map(|(it, answer)| Event::Answer(it, answer)),
        5 => Just(Event::Look),
    ]
}

proptest! {
    #[test]
    fn incremental_evaluation_equals_full_evaluation(
        elect_each: bool,
        frontends in prop_oneof![1 => 3..30_u32, 3 => Just(100_000)],
        events in vec(event(), 1..120),
    ) {
        let cluster = Cluster::new(elect_each, frontends);
        let answers = watch::Sender::default();
        let [mut whole, mut revising] = [(); 2].map(|()| Agent::new(&cluster, &answers));
        let mut all = Services::new();
        let mut slices = Slices::default();
        let mut seen = all.clone();
        let mut changes = 0;
        for event in events {
            match event {
                Event::Service(number, service) => drop(all.set(&name(number), service)),
                Event::Status(number) => {
                    let published = whole.current.0.services.get(&name(number));
                    if let Some((published, service)) = published.zip(all.get_mut(&name(number))) {
                        let ingress = published.vips.iter().map(|it| ingress(*it, &published.ports));
                        Arc::make_mut(service).ingress =
                            published.true_status.clone().unwrap_or_else(|| ingress.collect());
                    }
                }
                Event::Pods(number, pods) => slices.add(name(number), slice(number, pods)),
                Event::Answer(number, answer) => answers.send_modify(|all: &mut ProbeResults| {
                    match answer {
                        Some(true) => all.insert(address(number), ProbeResult::Somebody(Mac([2; 6]))),
                        Some(false) => all.insert(address(number), ProbeResult::Nobody),
                        None => all.remove(&address(number)),
                    };
                }),
                Event::Look => {
                    let changed = slices.changed_since(changes).unwrap().collect();
                    let since = Delta { previous_services: seen, services_with_changed_slices: changed };
                    let is_revised = revising.revise(&cluster, (&all, &slices), &since);
                    prop_assert!(is_revised || frontends < 100_000);
                    whole.evaluate(&cluster, (&all, &slices));
                    prop_assert_eq!(&revising.current, &whole.current);
                    prop_assert_eq!(&*revising.asked.borrow(), &*whole.asked.borrow());
                    (seen, changes) = (all.clone(), slices.changes());
                }
            }
        }
    }
}

/// Regression test: rejecting a Service must not scan the ports of all others.
#[test]
fn a_refused_service_costs_no_more_than_a_served_one() {
    const COUNT: u32 = 6000;
    let cluster = Cluster::new(false, 100_000);
    let time = |refused: u32| {
        let service = |number: u32| {
            let address = std::net::Ipv4Addr::from_bits(0x0a02_0000 + number).to_string();
            let is_served = (number < 2 * COUNT - refused).to_string();
            let annotations =
                [("loadbalancerIPs", &*address), ("allow-reconcile-without-endpoints", &is_served)];
            let service = Service {
                annotations: annotations.into(),
                ports: vec![port(80)],
                ..Service::default()
            };
            (
                Name { namespace: "a".into(), name: format!("s{number:05}").into() },
                Arc::new(service),
            )
        };
        let all: Services = (0..2 * COUNT).map(service).collect();
        let mut agent = Agent::new(&cluster, &watch::Sender::default());
        let now = || Duration::from(clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap());
        let before = now();
        agent.evaluate(&cluster, (&all, &Slices::default()));
        assert_eq!(agent.current.1.len(), (2 * COUNT - refused) as usize);
        now() - before
    };
    let served = time(0);
    let half = time(COUNT);
    assert!(half < 2 * served, "{half:?} with half of them refused, {served:?} with none");
}
