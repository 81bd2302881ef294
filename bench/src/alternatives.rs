//! Compares kube-vip with IPVS and HAProxy. Each balancer has one backend on another host, and default offloads.

use std::fs;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{
    BACKEND_PORT, Balancer, Cluster, Connection, Host, Lab, Process, Server, TIMEOUT, Topology,
    Transport, VIPS, eventually,
};

use crate::live;
use crate::report::Row;
use crate::tcp::{Line, Plan, bulk, compare, unrelated};

const DIRECTOR: &str = "x1";
const PROXY: &str = "x2";
/// The backend of direct routing and of HAProxy.
const SERVER: &str = "x3";
/// The backend whose replies go through the director.
const NAT_SERVER: &str = "x4";

const NAT_VIP: &str = "10.77.0.110";
const DIRECT_VIP: &str = "10.77.0.111";

pub(crate) fn measure() -> Result<Vec<Row>> {
    ensure!(live::has_ipvs(), "this kernel has no IPVS; load ip_vs, or add --kernel 6.12");
    // A virtual machine counts instructions, which hardly vary.
    let is_emulated = lab::machine::is_here();
    let plan = if is_emulated {
        Plan { samples: 3, each: Duration::from_millis(100) }
    } else {
        Plan::new(false)
    };
    let mut rows = tcp(&plan)?;
    rows.extend(live::measure(&live::Plan {
        samples: plan.samples.min(9),
        ..live::Plan::new(false)
    })?);
    Ok(rows)
}

fn tcp(plan: &Plan) -> Result<Vec<Row>> {
    let topology = [DIRECTOR, PROXY, SERVER, NAT_SERVER]
        .into_iter()
        .try_fold(Topology::bridge(2, 1)?, Topology::with)?;
    let lab = Lab::new(&topology.untouched())?;
    let _servers = [
        Server::on_port(lab.host(SERVER), BACKEND_PORT)?,
        Server::on_port(lab.host(NAT_SERVER), BACKEND_PORT)?,
    ];
    let ([nat, direct], _server) = ipvs(&lab)?;
    let (proxy, _haproxy) = haproxy(&lab)?;
    let web =
        Balancer::new("web", Transport::Tcp, 80, vec![(lab.host("n2").v4(), BACKEND_PORT).into()]);
    let cluster = Cluster::start(lab, &[web])?;

    let targets = [
        ("kube-vip", (VIPS[0], 80).into()),
        ("IPVS NAT", nat),
        ("IPVS direct routing", direct),
        ("HAProxy", proxy),
    ];
    let mut lines = targets.map(|(name, target)| Line::new(name, target));
    compare(&mut lines, &cluster.client, cluster.host("c1"), plan)?;
    let cpu = cpu_per_gigabyte(cluster.host("c1"), targets[0].1)?;
    let mut rows: Vec<Row> = lines.iter().flat_map(Line::rows).collect();
    for (line, (name, target)) in lines.iter().zip(targets).skip(1) {
        rows.extend(lines[0].ratios(line, name).map(|row| row.at_least(1.0)));
        let costs = [
            ("p99 latency", lines[0].p99() / line.p99()),
            ("CPU per gigabyte", cpu / cpu_per_gigabyte(cluster.host("c1"), target)?),
        ];
        rows.extend(costs.map(|(what, ratio)| {
            Row::single(format!("{what}: VIP ÷ {name}"), "×", ratio).at_most(1.0)
        }));
    }
    rows.extend(unrelated("veth", &cluster, ["n2", SERVER], plan)?);
    Ok(rows)
}

/// Sets up both modes without conntrack, which is the best case for IPVS.
fn ipvs(lab: &Lab) -> Result<([SocketAddr; 2], Server)> {
    let director = lab.host(DIRECTOR);
    director.sysctl(&[
        ("net.ipv4.ip_forward", "1"),
        ("net.ipv4.conf.all.send_redirects", "0"),
        ("net.ipv4.conf.eth0.send_redirects", "0"),
    ])?;
    for (vip, server, mode) in
        [(NAT_VIP, NAT_SERVER, "--masquerading"), (DIRECT_VIP, SERVER, "--gatewaying")]
    {
        let server = lab.host(server).v4();
        director.shell(&format!(
            "ip address add {vip}/32 dev eth0 && ipvsadm -A -t {vip}:80 -s rr && \
             ipvsadm -a -t {vip}:80 -r {server}:{BACKEND_PORT} {mode}"
        ))?;
    }
    lab.host(NAT_SERVER).shell(&format!(
        "ip route add {} via {}",
        lab.host("c1").v4(),
        director.v4()
    ))?;
    lab.host(SERVER).sysctl(&[
        ("net.ipv4.conf.all.arp_ignore", "1"),
        ("net.ipv4.conf.all.arp_announce", "2"),
    ])?;
    lab.host(SERVER).shell(&format!("ip address add {DIRECT_VIP}/32 dev lo"))?;
    let targets = [SocketAddr::new(NAT_VIP.parse()?, 80), SocketAddr::new(DIRECT_VIP.parse()?, 80)];
    Ok((targets, Server::start(lab.host(SERVER), &targets[1..])?))
}

fn haproxy(lab: &Lab) -> Result<(SocketAddr, Process)> {
    let (host, server) = (lab.host(PROXY), lab.host(SERVER).v4());
    let (file, target) = (host.directory().join("haproxy.cfg"), SocketAddr::from((host.v4(), 80)));
    let timeouts = ["connect", "client", "server"].map(|it| format!(" timeout {it} 1m\n")).concat();
    fs::write(
        &file,
        format!(
            "global\n maxconn 1000\nlisten web\n mode tcp\n bind {target}\n{timeouts} server one {server}:{BACKEND_PORT}\n"
        ),
    )?;
    let mut command = host.command("haproxy");
    command.arg("-f").arg(file);
    let process = host.spawn("haproxy", command)?;
    eventually(TIMEOUT, "HAProxy", || Connection::open(lab.host("c1"), target))
        .with_context(|| process.log())?;
    Ok((target, process))
}

/// Seconds of the whole machine, so including client and server.
fn cpu_per_gigabyte(client: &Host, target: SocketAddr) -> Result<f64> {
    let idle = || -> Result<f64> {
        Ok(fs::read_to_string("/proc/uptime")?
            .split_whitespace()
            .nth(1)
            .context("no idle time")?
            .parse()?)
    };
    let (before, start) = (idle()?, Instant::now());
    let megabytes_per_second = bulk(client, target, Duration::from_millis(500))?;
    let idle_cpus = (idle()? - before) / start.elapsed().as_secs_f64();
    Ok((std::thread::available_parallelism()?.get() as f64 - idle_cpus) * 1000.0
        / megabytes_per_second)
}
