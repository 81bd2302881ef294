//! `kube-vip.io/serviceVLAN`, in a VM because the kernel that runs the tests may lack 802.1Q.
//!
//! Node n1 and a switch are emulated. The switch tags the traffic of lab host c2 with VLAN 7 on n1's trunk.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{Guest, Kernel, Machine, fetched};
use lab::{Connection, Daemon, Lab, Services, Topology, ask_by_datagram, eventually};

use super::host::{MODULES, TIMEOUT};

/// The switch is a network namespace. Its access port is a tunnel to c2, since the VM has one card.
const SWITCH: &str = "unshare -n sleep 9999 & sleep 1; switch=$!; \
    ip link add trunk type veth peer name port netns $switch && ip link set trunk up && \
    ip link add access type vxlan id 7 remote 10.77.0.202 dstport 4789 && ip link set access netns $switch && \
    nsenter -t $switch -n sh -ec 'ip link set port up; ip link add br0 up type bridge; \
    ip link add link port name port.7 up master br0 type vlan id 7; ip link set access up master br0'";

const ACCESS: &str = "ip link add access up mtu 1400 type vxlan id 7 remote 10.77.0.11 dstport 4789; \
    ip addr add 10.7.0.1/24 dev access";

const SETTINGS: [(&str, &str); 4] = [
    ("vip_leaseduration", "60"),
    ("vip_renewdeadline", "40"),
    ("vip_subnet", "24"),
    ("svc_allowed_interfaces", "trunk.7,trunk.8,trunk.9"),
];

#[test]
fn vlan_links_are_created_balanced_and_removed() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 2)?.and("x1")?)?;
    lab.pod_network()?;
    lab.host("c2").shell(ACCESS)?;
    // n2 has no trunk, so its replies go through the VLAN's router.
    lab.host("n2").shell("ip route add 10.7.0.0/24 via 10.77.0.202")?;
    Services::without_agents(lab)?.explain(|cluster| {
        cluster.run_pod("n2", "web")?;
        let guest = boot_node(cluster, &["8021q", "macvlan", "vxlan"], &[])?;
        guest.shell(&SWITCH.replace("ip link", "/full/ip link"))?;
        let logs = || {
            guest
                .shell("tail -n 60 /agent.log; ip addr; ip route; kube-vip status -o wide")
                .unwrap_or_default()
        };
        exercise(cluster, &guest).with_context(logs)
    })
}

fn exercise(cluster: &mut Services, guest: &Guest) -> Result<()> {
    guest.shell("/full/ip link add link trunk name trunk.8 up type vlan id 8")?;
    guest.shell("/full/ip link add link trunk name trunk.9 type vlan id 90")?;
    start_agent(cluster, guest, "")?;
    let _dhcp = Daemon::dnsmasq(cluster.lab.host("c2"), &["dhcp-range=10.7.0.50,10.7.0.50,1h"])?;
    let services = [
        ("a", 7, "10.7.0.100"),
        ("b", 7, "0.0.0.0"),
        ("c", 8, "10.8.0.100"),
        ("d", 9, "10.9.0.100"),
        ("e", 10, "10.10.0.100"),
    ];
    for (name, id, address) in services {
        serve(cluster, name, id, address)?;
    }
    let client = cluster.lab.host("c2").clone();
    eventually(TIMEOUT, "the VIP on its VLAN", || client.shell("ping -c1 -W1 10.7.0.100"))?;
    cluster.start_agent("n2", &SETTINGS)?;
    for vip in [[10, 7, 0, 100], [10, 7, 0, 50]] {
        eventually(TIMEOUT, "balanced traffic", || {
            let mut connection = Connection::open(&client, (vip, 80).into())?;
            for who in [connection.who()?, ask_by_datagram(&client, (vip, 80).into(), 0)?] {
                ensure!(who.client.ip() == IpAddr::from([10, 7, 0, 1]), "{who:?}");
            }
            connection.upload(100_000)
        })?;
    }
    println!("{}", guest.shell("kube-vip status; ip route show 10.7.0.0/24 | grep trunk.7")?);
    cluster.expect_ingress("c", &["10.8.0.100"])?;
    cluster.expect_event("d", "NotOnThisNode", "is not VLAN 9 of trunk")?;
    cluster.expect_event("e", "InterfaceRefused", "svc_allowed_interfaces")?;
    clear(cluster, guest)?;

    // Again with Go kube-vip's capabilities. Balancing is then kube-proxy's job.
    cluster.agent("n2").stop()?;
    guest.shell("kill $(cat /agent.pid)")?;
    eventually(TIMEOUT, "the agent's exit", || guest.shell("sleep 1; kube-vip cleanup"))?;
    start_agent(cluster, guest, "/full/setpriv --bounding-set -all,+net_admin,+net_raw")?;
    cluster.run_pod("n2", "web")?;
    serve(cluster, "a", 7, "10.7.0.100")?;
    eventually(TIMEOUT, "the VIP without BPF", || client.shell("ping -c1 -W1 10.7.0.100"))?;
    // As after a handover, the kernel deletes the subnet's route with the last address.
    guest.shell("/full/ip -4 addr flush dev trunk.7")?;
    eventually(TIMEOUT, "the restored route", || client.shell("ping -c1 -W1 10.7.0.100"))?;
    // The server has one address, so the first Service must have released it.
    serve(cluster, "b", 7, "0.0.0.0")?;
    eventually(TIMEOUT, "the released address", || client.shell("ping -c1 -W1 10.7.0.50"))?;
    let status: serde_json::Value = serde_json::from_str(&guest.shell("kube-vip status -o json")?)?;
    ensure!(status["data_plane"]["kind"].as_str().is_some_and(|it| it != "programs"), "{status}");
    ensure!(status["warnings"].to_string().contains("no kube-proxy was detected"), "{status}");
    clear(cluster, guest)
}

fn start_agent(cluster: &Services, guest: &Guest, wrapper: &str) -> Result<()> {
    let variables = SETTINGS.map(|(name, value)| format!("{name}={value}")).join(" ");
    guest.shell(&format!(
        "svc_enable=true {variables} {wrapper} /bin/kube-vip manager --arp --interface eth0 --k8sConfigPath {} \
         >/agent.log 2>&1 & echo $! >/agent.pid",
        cluster.server.kubeconfig().display()
    ))?;
    Ok(())
}

fn serve(cluster: &mut Services, name: &str, id: u16, address: &str) -> Result<()> {
    let metadata = format!("annotations: {{kube-vip.io/serviceVLAN: trunk.{id}}}");
    cluster.serve_with(name, "web", &metadata, &format!("loadBalancerIP: {address}"))
}

fn clear(cluster: &mut Services, guest: &Guest) -> Result<()> {
    cluster.clear()?;
    eventually(TIMEOUT, "only the administrator's links", || {
        let links = guest.shell("sleep 1; ls /sys/class/net | xargs")?;
        ensure!(links == "eth0 lo trunk trunk.8 trunk.9", "{links}");
        guest.shell("kube-vip status | grep 'n1: ready'").map(drop)
    })
}

/// Boots n1 with the agent, the cluster's credentials and these further modules and files.
pub(super) fn boot_node(
    cluster: &Services,
    modules: &[&str],
    files: &[(&str, Vec<u8>)],
) -> Result<Guest> {
    let modules = [&MODULES[..], modules].concat();
    let mut machine = Machine::without_program(&Kernel::named("6.12")?, &modules)?;
    machine.memory(2048);
    machine.program(&lab::program()?, Path::new("/bin/kube-vip"))?;
    // BusyBox's shell prefers its own versions, which lack options.
    for name in ["ip", "setpriv"] {
        let path = cluster.lab.wire().shell(&format!("command -v {name}"))?;
        machine.program(Path::new(path.trim()), &Path::new("/full").join(name))?;
    }
    for entry in fs::read_dir(cluster.server.kubeconfig().parent().context("no credentials")?)? {
        let path = entry?.path();
        if path.is_file() {
            machine.file(&path.to_string_lossy(), &fs::read(&path)?);
        }
    }
    for (path, content) in files {
        machine.file(path, content);
    }
    let busybox = fetched("busybox-amd64")?.join("usr/bin/busybox");
    Guest::boot(machine, &busybox, &cluster.lab, cluster.lab.host("n1"))
}
