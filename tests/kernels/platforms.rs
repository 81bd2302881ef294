//! Kernels that lack a module or a privilege. Only node n1 is emulated.

use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use lab::machine::{Guest, Kernel, Machine, fetched};
use lab::{
    BACKEND_PORT, Balancer, Config, Connection, Host, Lab, Server, Services, Topology, Transport,
    VIPS, backends, eventually,
};

use super::host::{MODULES, TIMEOUT, VM_TIMEOUT};

const START: &str = "kube-vip start -c /config.yaml >/agent.log 2>&1 &";

#[test]
#[ignore = "takes minutes"]
fn a_virtio_guest_gets_its_offloads_back_without_a_link_reset() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.untouched())?;
    let node = lab.host("n1");
    let web = Balancer::new("web", Transport::Tcp, 80, backends([lab.host("n2")], BACKEND_PORT));
    let config =
        Config { remotes: Vec::new(), xdp_mode: "native", ..Config::of(&lab, node, &[web]) };

    let mut machine = machine("6.12", &MODULES)?;
    machine.file("/config.yaml", config.to_string().as_bytes());
    let busybox = fetched("busybox-amd64")?.join("usr/bin/busybox");
    let guest = Guest::boot_with_tap(machine, &busybox, &lab, node, "vnet_hdr=on")?;

    let without_agent = frames_per_megabyte(&guest, &lab)?;
    guest.shell(START)?;
    expect_output(&guest, "cat /agent.log", "native XDP")?;
    let with_xdp = frames_per_megabyte(&guest, &lab)?;

    let resets = || guest.shell("cat /sys/class/net/eth0/carrier_changes");
    let resets_before = resets()?;
    guest.shell("kill -9 $(pidof kube-vip); sleep 2; sed -i s/native/auto/ /config.yaml")?;
    guest.shell(START)?;
    expect_output(&guest, "kube-vip status", "receive offloads")?;
    let by_default = frames_per_megabyte(&guest, &lab)?;

    println!("frames per MB: {without_agent} without agent, {with_xdp} native, {by_default} auto");
    ensure!(4 * by_default < with_xdp, "the offloads are still off");
    ensure!(resets()? == resets_before, "the link was reset");
    Ok(())
}

/// Of an upload to the guest's own address.
fn frames_per_megabyte(guest: &Guest, lab: &Lab) -> Result<usize> {
    const MEGABYTES: usize = 10;
    const COUNTER: &str = "cat /sys/class/net/eth0/statistics/rx_packets";

    guest.shell("nc -l -p 9 -e dd of=/dev/null bs=64k 2>/dev/null & sleep 2")?;
    let before: usize = guest.shell(COUNTER)?.parse()?;
    lab.host("c1").in_net(|| {
        let mut stream = TcpStream::connect((lab.host("n1").v4(), 9))?;
        stream.write_all(&vec![0; MEGABYTES * 1_000_000])?;
        stream.shutdown(Shutdown::Write)?;
        Ok(stream.read_to_end(&mut Vec::new())?)
    })?;

    let after: usize = guest.shell(COUNTER)?.parse()?;
    Ok((after - before) / MEGABYTES)
}

#[test]
#[ignore = "takes minutes"]
fn a_pod_on_linux_5_10_names_the_limit_on_locked_memory() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let guest = boot(plain_host(&lab, "5.10", &MODULES, 1)?, &lab)?;

    guest.shell(&format!("ulimit -l 8192; /setpriv --bounding-set -sys_resource {START}"))?;
    expect_output(&guest, "kube-vip doctor", "locked memory is limited to 8192 KiB")?;
    expect_output(&guest, "kube-vip doctor", "SYS_RESOURCE")?;

    guest.shell("kill $(pidof kube-vip); while pidof kube-vip; do sleep 1; done")?;
    guest.shell(&format!("ulimit -l 8192; {START}"))?;
    expect_output(&guest, "ls -R /sys/fs/bpf/kube-vip", "VIPS")?;
    expect_output(&guest, "cat /agent.log", "ready")?;
    guest.shell("! grep 'eBPF is unavailable' /agent.log").map(drop)
}

#[test]
#[ignore = "takes minutes"]
fn a_host_without_ebpf_and_nat_names_the_modules() -> Result<()> {
    let missing = ["nft_chain_nat", "nft_nat", "nft_masq"];
    let modules: Vec<_> = MODULES.into_iter().filter(|module| !missing.contains(module)).collect();
    let lab = Lab::bridge(2, 1)?;
    let guest = boot(plain_host(&lab, "6.1", &modules, 1)?, &lab)?;

    guest.shell(&format!("/setpriv --bounding-set -bpf,-sys_admin {START}"))?;
    expect_output(&guest, "cat /agent.log", "ready")?;
    expect_output(&guest, "kube-vip doctor", &missing.join(", "))?;
    expect_output(&guest, "kube-vip status -o json", r#""ready": false"#)
}

#[test]
#[ignore = "takes minutes"]
fn an_unprivileged_container_balances_hundreds_of_ports() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let _server = Server::on_port(lab.host("n2"), BACKEND_PORT)?;
    let mut machine = plain_host(&lab, "6.12", &MODULES, 400)?;
    machine.file("/next.yaml", config(&lab, 401).as_bytes());
    let guest = boot(machine, &lab)?;

    let node = lab.host("n1");
    let pid =
        guest.shell("unshare -Urn sleep 9999 & sleep 2; ip link set eth0 netns $!; echo $!")?;
    guest.shell(&format!(
        "nsenter -t {pid} -U -n --preserve-credentials sh -ec 'sysctl -w net.ipv6.conf.eth0.accept_dad=0; \
         ip link set lo up; ip link set eth0 up; ip addr add {}/24 dev eth0; ip addr add {}/64 dev eth0; {START}'",
        node.v4(),
        node.v6()
    ))?;

    let connect = |port: u16| {
        let result = eventually(TIMEOUT, "a connection", || {
            let mut connection = Connection::open(lab.host("c1"), (VIPS[0], port).into())?;
            connection.echo("first")?;
            Ok(connection)
        });
        result.with_context(|| guest.shell("tail /agent.log").unwrap_or_default())
    };
    let mut held = connect(400)?;
    expect_output(&guest, "kube-vip doctor", "no eBPF in a user namespace")?;

    guest.shell("mv /next.yaml /config.yaml")?;
    eventually(TIMEOUT, "the new port", || {
        (0..50).try_for_each(|_| held.echo("during the reload"))?;
        Connection::open(lab.host("c1"), (VIPS[0], 401).into())
    })?;
    held.echo("after the reload")
}

#[test]
#[ignore = "takes minutes"]
fn an_owner_without_dup_relays_egress_replies() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 1)?.and("x1")?)?;
    lab.pod_network()?;
    let _server = Server::on_port(lab.host("c1"), BACKEND_PORT)?;

    Services::without_agents(lab)?.explain(|cluster| {
        let pod = cluster.run_pod("n2", "web")?;
        let [v4, v6] = VIPS;
        let egress = "kube-vip.io/egress: 'true', kube-vip.io/egress-ipv6: 'true'";
        cluster.serve(
            "web",
            "web",
            &format!("annotations: {{kube-vip.io/loadbalancerIPs: '{v4},{v6}', {egress}}}"),
        )?;

        let guest = boot_like_talos(cluster)?;
        for vip in VIPS {
            eventually(VM_TIMEOUT, "an owner", || cluster.lab.owner_of(vip))?;
        }
        cluster.start_agent("n2", &[("vip_leaseduration", "60"), ("vip_renewdeadline", "40")])?;

        let pod = cluster.pod_host(&pod)?;
        for vip in VIPS {
            let target = (cluster.lab.host("c1").address_like(vip), BACKEND_PORT).into();
            let result = eventually(TIMEOUT, "egress", || {
                pod.expect_source(target, vip)?.download(100_000)?;
                expect_fragments_and_icmp(&pod, target)
            });
            result.with_context(|| guest.shell("tail -n 30 /agent.log").unwrap_or_default())?;
            ensure!(cluster.lab.owner_of(vip)? == "n1", "the Pod's node has become the owner");
        }
        Ok(())
    })
}

fn boot_like_talos(cluster: &Services) -> Result<Guest> {
    let mut machine =
        machine("6.18", &[&MODULES[..], &["nft_dup_netdev", "nft_fwd_netdev"]].concat())?;
    let kubeconfig = cluster.server.kubeconfig();
    for entry in fs::read_dir(kubeconfig.parent().context("no credentials")?)? {
        let path = entry?.path();
        if path.is_file() {
            machine.file(&path.to_string_lossy(), &fs::read(&path)?);
        }
    }

    let guest = boot(machine, &cluster.lab)?;
    guest.shell("sysctl -w net.core.bpf_jit_harden=2")?;
    guest.shell(&format!(
        "vip_leaseduration=60 vip_renewdeadline=40 kube-vip manager --services --arp --interface eth0 \
         --k8sConfigPath {} >/agent.log 2>&1 &",
        kubeconfig.display()
    ))?;
    expect_output(&guest, "cat /agent.log", "ready instance")?;
    guest.shell("! grep 'eBPF is unavailable' /agent.log")?;
    Ok(guest)
}

fn expect_fragments_and_icmp(pod: &Host, target: SocketAddr) -> Result<()> {
    let socket = pod.in_net(|| Ok(UdpSocket::bind((pod.address_like(target.ip()), 0))?))?;
    socket.set_read_timeout(Some(lab::TIMEOUT))?;

    let large = format!("echo {}", "x".repeat(4000));
    socket.send_to(large.as_bytes(), target)?;
    ensure!(socket.recv(&mut [0; 5000]).context("a fragmented reply")? == large.len());

    socket.connect((target.ip(), 9))?;
    socket.send(b"who")?;
    let refusal = socket.recv(&mut [0]).map_err(|error| error.kind());
    ensure!(refusal == Err(ErrorKind::ConnectionRefused), "a closed port: {refusal:?}");

    pod.shell(&format!("ping -c1 -W5 {}", target.ip())).map(drop)
}

fn machine(kernel: &str, modules: &[&str]) -> Result<Machine> {
    let modules = [modules, &["nft_reject_ipv4", "nft_reject_ipv6"]].concat();
    let mut machine = Machine::without_program(&Kernel::named(kernel)?, &modules)?;
    machine.memory(2048);
    machine.program(&lab::program()?, Path::new("/bin/kube-vip"))?;
    machine.program(Path::new("/usr/bin/setpriv"), Path::new("/setpriv"))?;
    Ok(machine)
}

fn plain_host(lab: &Lab, kernel: &str, modules: &[&str], ports: u16) -> Result<Machine> {
    let mut machine = machine(kernel, modules)?;
    machine.file("/config.yaml", config(lab, ports).as_bytes());
    Ok(machine)
}

/// Balances the ports from 1 to `last` to n2, which has no agent.
fn config(lab: &Lab, last: u16) -> String {
    let mut balancers = Vec::new();
    for port in 1..=last {
        let servers = backends([lab.host("n2")], BACKEND_PORT);
        balancers.push(Balancer::new(&format!("port-{port}"), Transport::Tcp, port, servers));
    }
    Config { remotes: Vec::new(), ..Config::of(lab, lab.host("n1"), &balancers) }.to_string()
}

fn boot(machine: Machine, lab: &Lab) -> Result<Guest> {
    let busybox = fetched("busybox-amd64")?.join("usr/bin/busybox");
    Guest::boot(machine, &busybox, lab, lab.host("n1"))
}

fn expect_output(guest: &Guest, command: &str, text: &str) -> Result<()> {
    let result = eventually(TIMEOUT, text, || {
        let output = guest.shell(&format!("sleep 3; {command} || true"))?;
        ensure!(output.contains(text), "{output}");
        Ok(())
    });
    result.with_context(|| guest.shell("tail /agent.log").unwrap_or_default())
}
