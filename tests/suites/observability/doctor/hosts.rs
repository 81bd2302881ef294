//! Faults of plain hosts and their network.

use std::fmt::Write as _;
use std::fs;

use anyhow::{Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Balancer, Config, Foreign, Host, Lab, SECRET, Server, Topology, Transport,
    backends, by_quorum, electing, web,
};

use super::Doctor;
use crate::balancing::paths::secure_port;

/// Runs `check` while the host's input chain has `rule`.
fn with_rule(host: &Host, rule: &str, check: impl FnOnce() -> Result<String>) -> Result<()> {
    host.feed(
        &["nft", "-f", "-"],
        &format!(
            "table inet site {{ chain input {{ type filter hook input priority 0; {rule}; }}; }}\n"
        ),
    )?;
    check()?;
    host.shell("nft delete table inet site").map(drop)
}

#[test]
fn before_installation() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let [n1, n2, c1] = ["n1", "n2", "c1"].map(|name| lab.host(name));
    let mut servers =
        lab.nodes().map(|node| Server::on_port(node, BACKEND_PORT)).collect::<Result<Vec<_>>>()?;
    let (mut config, file) = (Config::of(&lab, n1, &web(&lab)), n1.directory().join("doctor.yaml"));
    by_quorum(&mut config);
    fs::write(&file, config.to_string())?;
    let doctor = Doctor { arguments: &format!("-c {}", file.display()), ..Doctor::on(n1) };
    let state = || {
        n1.shell("ip -4 address; bpftool net; nft list ruleset; sysctl net.ipv4.conf; find /run /sys/fs/bpf /var/lib/kube-vip")
    };
    let before = state()?;
    doctor.expect_healthy()?;
    ensure!(state()? == before, "doctor changed the host");

    Doctor::on(n1).expect("agent", "is it running?")?;
    Doctor { wrapper: "setpriv --inh-caps=-all --bounding-set=-net_admin", ..doctor }
        .expect("capabilities", "NET_ADMIN")?;
    Doctor { wrapper: "setpriv --inh-caps=-all --bounding-set=-bpf,-sys_admin", ..doctor }
        .expect("capabilities", "BPF")?;
    n1.shell("mount -t tmpfs none /sys/fs/bpf")?;
    doctor.expect("mounts", "bpffs")?;
    n1.shell("umount /sys/fs/bpf")?;

    c1.shell("ip address add 10.77.0.100/32 dev eth0")?;
    doctor.expect("duplicate-address", &c1.mac().to_string())?;
    c1.shell("ip address del 10.77.0.100/32 dev eth0")?;
    with_rule(n2, "tcp dport 10000 drop", || doctor.expect("peer-port", "n2"))?;
    with_rule(n2, "tcp dport 8080 drop", || doctor.expect("backend", "10.77.0.12:8080"))?;
    with_rule(n1, "ip daddr 10.77.0.100 tcp dport 80 drop", || {
        doctor.expect("firewall", "inet site input")
    })?;
    lab.wire().shell("ip link set n2 mtu 1400")?;
    n1.shell(doctor.expect("mtu", "1400")?.rsplit(": ").next().unwrap_or_default())?;

    let program = n1.foreign_xdp("eth0", Foreign::Pass)?;
    doctor.expect("foreign-program", "XDP")?;
    drop(program);
    let programs = n1.foreign_tcx("eth0")?;
    doctor.expect("foreign-program", "TC")?;
    drop(programs);

    n1.shell("ip link add eth1 up type veth peer eth2; ip link set eth2 up; sysctl net.ipv4.conf.eth1.rp_filter=1 net.ipv4.conf.eth0.rp_filter=2")?;
    fs::write(&file, format!("{config}uplinks: [eth1]\n"))?;
    n1.shell(&doctor.expect("reverse-path", "eth1")?)?;
    n1.shell("ip link set eth1 down")?;
    n1.shell(&doctor.expect("link", "eth1 is down")?)?;
    doctor.expect_healthy()?;
    let proxy = "{name: site, type: http, port: 81, backends: [{url: 'http://10.77.0.12:8081'}]}";
    let http_file = n1.directory().join("http.yaml");
    fs::write(&http_file, format!("{}loadBalancers: [{proxy}]\n", Config::of(&lab, n1, &[])))?;
    Doctor { arguments: &format!("-c {}", http_file.display()), ..doctor }
        .expect("backend", "10.77.0.12:8081")?;
    let findings = Doctor { wrapper: "setpriv --inh-caps=-all --bounding-set=-net_raw", ..doctor }
        .findings()?;
    ensure!(
        findings.iter().any(|it| it["check"] == "mtu" && it["severity"] == "note"),
        "{findings:#?}"
    );
    servers.pop();
    doctor.expect("backend", "refused")?;
    n1.shell("ip link del eth1")?;
    doctor.expect("link", "no interface eth1")?;
    fs::write(&file, "vip: 10.77.0.300\n")?;
    doctor.expect("configuration", "10.77.0.300").map(drop)
}

#[test]
fn two_files_with_start_as_leader() -> Result<()> {
    let lab = Lab::bridge(2, 0)?;
    let start =
        |host| Agent::start(host, &Config { start_as_leader: true, ..Config::of(&lab, host, &[]) });
    let _agents = lab.nodes().map(start).collect::<Result<Vec<_>>>()?;
    Doctor::on(lab.host("n1"))
        .expect("duplicate-address", &lab.host("n2").mac().to_string())
        .map(drop)
}

#[test]
fn with_a_running_agent() -> Result<()> {
    electing(3)?.explain(|cluster| {
        let (lab, agents) = (&cluster.lab, &mut cluster.agents);
        lab.nodes().try_for_each(|node| Doctor::on(node).expect_healthy())?;
        let doctor = Doctor::on(lab.host("n1"));
        let file = |name| {
            let mut config = Config::of(lab, lab.host(name), &web(lab));
            by_quorum(&mut config);
            config.to_string()
        };
        with_rule(lab.host("n2"), "tcp dport 8080 drop", || {
            doctor.expect("backend", "10.77.0.12:8080")
        })?;
        lab.unplug("n1")?;
        doctor.expect("link", "no carrier")?;
        let codes = doctor.codes()?;
        ensure!(codes.iter().all(|code| code != "PeerPortBlocked"), "{codes:?}");
        lab.plug_in("n1")?;
        agents.on("n1").process().freeze()?;
        doctor.expect("agent", "failed")?;
        agents.on("n1").process().thaw()?;

        agents.on("n3").stop()?;
        doctor.expect("peer", "n3")?;
        let stranger = Agent::start_with(
            lab.host("n3"),
            &file("n3").replace(SECRET, agents.on("n1").cli(&["secret"])?.trim()),
        )?;
        doctor.expect("peer", "secret")?;
        drop(stranger);
        secure_port(lab, "n1", &lab::VIPS)?;
        doctor.expect("source-filtering", "source address")?;

        let owner = lab.host(&lab.owner_of(lab::VIPS[0])?);
        lab.host("c1").shell("ip address add 10.77.0.100/32 dev eth0")?;
        Doctor::on(owner).expect("duplicate-address", &lab.host("c1").mac().to_string())?;
        agents.on("n1").rewrite_with("vip: [")?;
        doctor.expect("configuration", "rejected").map(drop)
    })
}

#[test]
fn a_leader_without_a_majority_is_not_ready() -> Result<()> {
    electing(3)?.explain(|cluster| {
        let status = cluster
            .agents
            .on("n1")
            .wait_until("a leader", |status| status["quorum"]["leader"].is_string())?;
        let leader = status["quorum"]["leader"].as_str().unwrap_or_default();
        let agent = cluster.agents.on(leader);
        agent.wait_ready()?;

        with_rule(cluster.lab.host(leader), "meta l4proto tcp drop", || {
            let status = agent.wait_until("unreadiness", |status| status["ready"] == false)?;
            ensure!(status["quorum"]["role"] == "voter", "{status}");
            ensure!(status["quorum"]["leader"].is_null(), "{status}");
            for vip in status["vips"].as_array().into_iter().flatten() {
                ensure!(vip["owner"].is_null(), "{status}");
            }

            let codes = Doctor::on(agent.host()).codes()?.join(" ");
            ensure!(codes.contains("NoQuorum") && !codes.contains("NoOwner"), "{codes}");
            Ok(codes)
        })?;
        agent.wait_ready().map(drop)
    })
}

/// Starts a VRRP group on n1 and n2, with a backend on x1. n1 becomes the master.
fn vrrp_pair(lab: &Lab) -> Result<[Agent; 2]> {
    let backends = backends([lab.host("x1")], BACKEND_PORT);
    let balancers = [Balancer::new("web", Transport::Tcp, 80, backends)];

    let [master, backup] = [("n1", 200), ("n2", 100)].map(|(name, priority)| {
        let mut config = Config::of(lab, lab.host(name), &balancers);
        config.extra = format!("election: vrrp\nsecret: {SECRET}\nvrrp:\n");
        for vip in lab::VIPS {
            let _ = writeln!(config.extra, "- {{id: 1, vip: '{vip}', priority: {priority}}}");
        }
        Agent::start(lab.host(name), &config)
    });
    Ok([master?, backup?])
}

#[test]
fn a_new_owner_does_not_blame_its_backends() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 0)?.and("x1")?)?;
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    let [mut master, _backup] = vrrp_pair(&lab)?;

    // A busy machine misses the owner's first second, so the backend loses a probe's three SYNs too.
    let rule = format!("ip saddr {} tcp flags syn quota until 190 bytes drop", lab::VIPS[0]);
    with_rule(lab.host("x1"), &rule, || {
        master.wait_until("ownership", |status| status["vips"][0]["held"] == true)?;
        let codes = Doctor::on(master.host()).codes()?.join(" ");
        ensure!(!codes.contains("BackendIgnoresClients"), "{codes}");
        Ok(codes)
    })
}

#[test]
fn a_backup_names_the_owner_that_cannot_reach_the_backends() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(2, 0)?.and("x1")?)?;
    let _server = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    lab.cut("n1", "x1")?;
    let [mut master, mut backup] = vrrp_pair(&lab)?;

    backup.wait_until("a warning", |status| {
        status["warnings"].to_string().contains("this host reaches some")
    })?;
    let fix = Doctor::on(backup.host()).expect("backend", "up here")?;
    ensure!(fix.contains("the owner"), "{fix}");

    master.wait_until("a warning", |status| {
        status["warnings"].to_string().contains("new connections fail")
    })?;
    Ok(())
}

#[test]
fn an_unplugged_peer_is_one_warning_without_firewall_advice() -> Result<()> {
    lab::electing_in(Lab::bridge(3, 1)?, |_| Vec::new())?.explain(|cluster| {
        let doctor = Doctor::on(cluster.lab.host("n1"));
        doctor.expect_healthy()?;

        cluster.lab.unplug("n3")?;
        let fix = doctor.expect("peer", ":10000: no ARP/NDP reply")?;
        ensure!(fix.contains("cables"), "{fix}");
        doctor.expect_only(&["peer"])
    })
}
