//! Services beside kube-proxy in IPVS mode, which the kernel that runs the tests may lack.
//!
//! Only node n1 is emulated. The API server, node n2 with the Pod, and the client are lab hosts.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{Guest, Kernel, Machine, fetched};
use lab::{
    Connection, Lab, Services, Topology, VIPS, ask_by_datagram, eventually, kubernetes_program,
};

use super::host::{MODULES, TIMEOUT, VM_TIMEOUT};

const TARGET: SocketAddr = SocketAddr::new(VIPS[0], 80);

const PROXY_MODULES: &str = "dummy ip_vs ip_vs_rr ip_set_bitmap_port ip_set_hash_ip ip_set_hash_ipport \
    ip_set_hash_ipportip ip_set_hash_ipportnet ipt_REJECT xt_MASQUERADE xt_addrtype xt_comment xt_conntrack \
    xt_mark xt_set xt_tcpudp";

/// The extensions that iptables loads at run time.
const XTABLES: &str = "/usr/lib/x86_64-linux-gnu/xtables";

/// The Lease is long because emulation is slow.
const SETTINGS: [(&str, &str); 2] = [("vip_leaseduration", "60"), ("vip_renewdeadline", "40")];

#[test]
#[ignore = "takes minutes"]
fn services_work_beside_kube_proxy_in_ipvs_mode() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    lab.pod_network()?;
    Services::without_agents(lab)?.explain(|cluster| {
        cluster.run_pod("n2", "web")?;
        cluster.serve_with("web", "web", "", &format!("loadBalancerIP: {}", TARGET.ip()))?;
        let guest = boot(cluster)?;
        let logs = || guest.shell("tail -n 40 /proxy.log /agent.log; ip addr").unwrap_or_default();
        exercise(cluster, &guest).with_context(logs)
    })
}

fn exercise(cluster: &mut Services, guest: &Guest) -> Result<()> {
    let [node, client] = ["n1", "c1"].map(|name| IpAddr::from(cluster.lab.host(name).v4()));
    let mut proxied = connect_as(cluster, node).context("a Pod on a node without an agent")?;
    println!("{}", guest.shell("kube-vip status; cat /proc/net/ip_vs; ip addr")?);
    guest.shell("grep ESTABLISHED /proc/net/ip_vs_conn")?;
    guest.shell(&format!("nc -w 20 {} 80 -e true", TARGET.ip())).context("a client on the node")?;

    cluster.start_agent("n2", &SETTINGS)?;
    let mut direct = connect_as(cluster, client).context("a Pod on a node with an agent")?;
    proxied.echo("alive").context("the connection through IPVS")?;

    let cordon = serde_json::json!({ "spec": { "unschedulable": true } });
    cluster.admin.merge("/api/v1/nodes/n1", &cordon)?;
    eventually(TIMEOUT, "the handover", || cluster.lab.owner_other_than("n1", TARGET.ip()))?;
    // At its next sync kube-proxy binds the address that eth0 has lost. n1 must stay silent, without strictARP.
    cluster.run_pod("n2", "web").context("triggering a sync")?;
    let is_bound = format!("sleep 3; ip addr show dev kube-ipvs0 | grep {}", TARGET.ip());
    eventually(TIMEOUT, "the address on kube-ipvs0", || guest.shell(&is_bound))?;
    ensure!(cluster.lab.owner_of(TARGET.ip())? == "n2", "n1 still answers");
    direct.echo("alive").context("the direct connection after the handover")?;
    connect_as(cluster, client).map(drop)
}

/// Waits until the Pod sees the client as `source`, over TCP and UDP.
fn connect_as(cluster: &Services, source: IpAddr) -> Result<Connection> {
    let client = cluster.lab.host("c1");
    eventually(VM_TIMEOUT, &format!("a connection from {source}"), || {
        let mut connection = Connection::open(client, TARGET)?;
        for who in [connection.who()?, ask_by_datagram(client, TARGET, 0)?] {
            ensure!(who.client.ip() == source, "{who:?}");
        }
        connection.upload(100_000)?;
        connection.download(100_000)?;
        Ok(connection)
    })
}

/// Boots n1 and starts kube-proxy and the agent there.
fn boot(cluster: &Services) -> Result<Guest> {
    let modules: Vec<_> = MODULES.into_iter().chain(PROXY_MODULES.split_whitespace()).collect();
    let mut machine = Machine::without_program(&Kernel::named("6.12")?, &modules)?;
    machine.memory(2048);
    machine.tools(&["ipset", "iptables", "iptables-restore", "iptables-save"])?;
    machine.program(&lab::program()?, Path::new("/bin/kube-vip"))?;
    machine.program(&kubernetes_program("kube-proxy")?, Path::new("/bin/kube-proxy"))?;
    machine.file("/etc/protocols", b"tcp 6 TCP\nudp 17 UDP\nsctp 132 SCTP\n");
    let kubeconfig = cluster.server.kubeconfig();
    for directory in [Path::new(XTABLES), kubeconfig.parent().context("no credentials")?] {
        for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
            let path = entry?.path();
            if path.is_file() {
                machine.file(&path.to_string_lossy(), &fs::read(&path)?);
            }
        }
    }
    let (lab, kubeconfig) = (&cluster.lab, kubeconfig.display());
    let busybox = fetched("busybox-amd64")?.join("usr/bin/busybox");
    let guest = Guest::boot(machine, &busybox, lab, lab.host("n1"))?;
    let peer = lab.host("n2");
    guest.shell(&format!("ip route add {} via {}", peer.pod_ranges()[0], peer.v4()))?;
    guest.shell(&format!(
        "kube-proxy --kubeconfig {kubeconfig} --proxy-mode ipvs --cluster-cidr 10.244.0.0/16 \
         --conntrack-max-per-core 0 >/proxy.log 2>&1 &"
    ))?;
    eventually(TIMEOUT, "IPVS services", || guest.shell("sleep 3; grep Masq /proc/net/ip_vs"))
        .with_context(|| guest.shell("cat /proxy.log").unwrap_or_default())?;
    let settings = SETTINGS.map(|(name, value)| format!("{name}={value}")).join(" ");
    guest.shell(&format!(
        "{settings} kube-vip manager --services --arp --interface eth0 --k8sConfigPath {kubeconfig} \
         >/agent.log 2>&1 &"
    ))?;
    Ok(guest)
}
