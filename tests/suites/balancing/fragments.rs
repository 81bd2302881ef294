//! Fragments, empty datagrams, ICMP errors and path MTU discovery.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{
    BACKEND_PORT, Balancer, Cluster, Connection, Host, Lab, Server, Setup, Topology, Transport,
    VIPS, backends, web,
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn dns(lab: &Lab) -> Vec<Balancer> {
    vec![Balancer::new("dns", Transport::Udp, 53, backends(lab.nodes(), BACKEND_PORT))]
}

/// Sends a datagram from a socket of its own and returns the answer.
fn ask(host: &Host, target: SocketAddr, content: &[u8]) -> Result<Vec<u8>> {
    host.in_net(|| {
        let any: IpAddr = match target {
            SocketAddr::V4(_) => [0, 0, 0, 0].into(),
            SocketAddr::V6(_) => [0u16; 8].into(),
        };
        let socket = UdpSocket::bind((any, 0))?;
        socket.connect(target)?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        socket.send(content)?;
        let mut buffer = vec![0; 64 << 10];
        let got = socket.recv(&mut buffer).with_context(|| {
            format!("waiting for the answer of {target} to {} bytes", content.len())
        })?;
        buffer.truncate(got);
        Ok(buffer)
    })
}

/// Builds an echo request with a payload of `length` bytes.
fn datagram(length: usize, seed: usize) -> Vec<u8> {
    let content = (0..length - 5).map(|n| ((n * 31 + seed) % 251) as u8);
    b"echo ".iter().copied().chain(content).collect()
}

#[test]
fn fragmented_datagrams_pass_in_both_directions() -> Result<()> {
    Cluster::run(3, dns, |cluster| {
        for vip in VIPS {
            let mut seen = std::collections::BTreeSet::new();
            for seed in 0..40 {
                for length in [1472, 1473, 3000, 9000, 30_000] {
                    let sent = datagram(length, seed);
                    let back = ask(cluster.host("c1"), (vip, 53).into(), &sent)?;
                    ensure!(back == sent, "{length} bytes came back as {}", back.len());
                }
            }
            for node in NODES {
                let clients = cluster.server(node)?.udp_clients();
                let like = cluster.host("c1").address_like(vip);
                seen.extend(clients.iter().any(|client| client.ip() == like).then_some(node));
            }
            ensure!(seen.len() == NODES.len(), "only {seen:?} got any");
        }
        Ok(())
    })
}

#[test]
fn fragments_arrive_on_hosts_that_track_connections() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    for node in lab.nodes() {
        // Conntrack reassembles fragments on ingress and egress.
        node.feed(
            &["nft", "-f", "-"],
            "table inet track {\n\
               chain in { type filter hook prerouting priority 0; ct state new accept; }\n\
               chain out { type filter hook output priority 0; ct state new accept; }\n\
             }\n",
        )?;
    }
    let balancers = dns(&lab);
    Cluster::start(lab, &balancers)?.explain(|cluster| {
        for (vip, seed) in VIPS.into_iter().flat_map(|vip| (0..20).map(move |seed| (vip, seed))) {
            let sent = datagram(5000, seed);
            let back = ask(cluster.host("c1"), (vip, 53).into(), &sent)?;
            ensure!(back == sent, "5000 bytes came back as {}", back.len());
        }
        Ok(())
    })
}

#[test]
fn empty_datagrams_are_balanced() -> Result<()> {
    Cluster::run(3, dns, |cluster| {
        for vip in VIPS {
            for _ in 0..20 {
                let client = cluster.host("c1");
                let who = ask(client, (vip, 53).into(), b"")?;
                ensure!(who.starts_with(b"n"), "{who:?} is no answer");
                ensure!(ask(client, (vip, 53).into(), b"echo ")?.is_empty());
            }
        }
        Ok(())
    })
}

/// VIPs on the nodes' segment of the routed lab.
fn vips() -> [IpAddr; 2] {
    ["10.77.1.100", "fd77:0:0:1::100"].map(|ip| ip.parse().expect("an address"))
}

const PATH_MTU: &str = "1300";

/// Lowers the MTU of the router's route to the client below the client's link MTU.
fn lower_path_mtu(lab: &Lab) -> Result<()> {
    let (core, client) = (lab.host("core"), lab.host("c1"));
    for address in [format!("{}/32", client.v4()), format!("{}/128", client.v6())] {
        core.run(&["ip", "route", "add", &address, "dev", "eth1", "mtu", PATH_MTU])?;
    }
    Ok(())
}

#[test]
fn backends_learn_the_path_mtu() -> Result<()> {
    let lab = Lab::new(&Topology::routed(&[&NODES, &["c1"]])?)?;
    lower_path_mtu(&lab)?;
    let balancers = web(&lab);
    let setup = Setup { adapt: |config| config.vips = vips().to_vec(), ..Setup::default() };
    Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
        for vip in vips() {
            let mut reached = std::collections::BTreeSet::new();
            for _ in 0..100 {
                let mut connection = Connection::open(cluster.host("c1"), (vip, 80).into())?;
                let who = connection.who()?;
                if reached.insert(who.host.clone()) {
                    connection.download(5_000_000)?;
                    connection.upload(1_000_000)?;
                    let client = cluster.host("c1").address_like(vip).to_string();
                    let route = cluster.host(&who.host).run(&["ip", "route", "get", &client])?;
                    ensure!(route.contains(&format!("mtu {PATH_MTU}")), "{}: {route}", who.host);
                }
                if reached.len() == NODES.len() {
                    break;
                }
            }
            ensure!(reached.len() == NODES.len(), "only {reached:?} were reached");
        }
        Ok(())
    })
}

fn expect_port_unreachable(client: &Host) -> Result<()> {
    for vip in VIPS {
        // The kernel limits ICMP errors to a burst of six, then one per second.
        for _ in 0..5 {
            let error = ask(client, (vip, 53).into(), b"who").err();
            let error = error.context("unexpected reply from a closed port")?;
            let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
            // The socket only sees an ICMP error that refers to the address it is connected to.
            ensure!(kind == Some(std::io::ErrorKind::ConnectionRefused), "{error:#}");
        }
    }
    Ok(())
}

#[test]
fn clients_get_port_unreachable_from_a_backend() -> Result<()> {
    let balancers = |lab: &Lab| {
        vec![Balancer::new("dns", Transport::Udp, 53, backends(lab.nodes(), BACKEND_PORT + 1))]
    };
    Cluster::run(2, balancers, |cluster| expect_port_unreachable(cluster.host("c1")))
}

#[test]
fn clients_get_port_unreachable_from_a_host_without_agent() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    let closed = backends([lab.host("x1")], BACKEND_PORT + 1);
    let balancers = vec![Balancer::new("dns", Transport::Udp, 53, closed)];
    Cluster::start(lab, &balancers)?.explain(|cluster| expect_port_unreachable(cluster.host("c1")))
}

#[test]
fn a_host_without_agent_learns_the_path_mtu() -> Result<()> {
    let lab = Lab::new(&Topology::routed(&[&["n1", "x1"], &["c1"]])?)?;
    lower_path_mtu(&lab)?;
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let balancers =
        vec![Balancer::new("web", Transport::Tcp, 80, backends([lab.host("x1")], BACKEND_PORT))];
    let setup = Setup { adapt: |config| config.vips = vips().to_vec(), ..Setup::default() };
    Cluster::start_as(lab, &balancers, setup)?.explain(|cluster| {
        for vip in vips() {
            let mut connection = Connection::open(cluster.host("c1"), (vip, 80).into())?;
            connection.download(5_000_000)?;
            connection.upload(1_000_000)?;
            // With SNAT the server's peer is the VIP, so it caches the path MTU for that address.
            let route = cluster.host("x1").run(&["ip", "route", "get", &vip.to_string()])?;
            ensure!(route.contains(&format!("mtu {PATH_MTU}")), "{route}");
        }
        Ok(())
    })
}
