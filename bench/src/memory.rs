//! An agent's container memory, which includes its eBPF maps and programs.

use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::{Result, anyhow};
use lab::{
    Admin, Agent, ApiServer, Burst, Cluster, Config, Container, Flood, Host, Lab, Launch, Setup,
    TIMEOUT, Transport, VIPS, by_quorum, eventually, managing, owner, web,
};

use crate::report::Row;
use crate::services::{self, WARM_UP};

const SERVICES: usize = 100;
const CONNECTIONS: usize = 10_000;

/// Long enough for the flow tables to reach their limit.
const FLOOD_TIME: Duration = Duration::from_secs(10);

/// The kernel frees outgrown tables with a delay.
const SETTLE_TIME: Duration = Duration::from_secs(3);

struct Subject {
    name: String,
    /// In MiB.
    target: Option<f64>,
    agent: Agent,
    container: Container,
}

pub(crate) fn measure(peer: Option<&Path>) -> Result<Vec<Row>> {
    // A program's pages are charged to the first cgroup that reads them; on a node, that is the container runtime's.
    for program in peer.into_iter().chain([&*lab::program()?]) {
        io::copy(&mut fs::File::open(program)?, &mut io::sink())?;
    }

    let mut rows = at_rest(peer)?;
    rows.extend(under_load()?);
    Ok(rows)
}

fn at_rest(peer: Option<&Path>) -> Result<Vec<Row>> {
    thread::scope(|scope| {
        let mut labs = vec![scope.spawn(|| kubernetes(None)), scope.spawn(hosts)];
        labs.extend(peer.map(|peer| scope.spawn(move || kubernetes(Some(peer)))));
        let rows =
            labs.into_iter().map(|lab| lab.join().map_err(|_| anyhow!("a panic, see above"))?);
        Ok(rows.collect::<Result<Vec<_>>>()?.into_iter().flatten().collect())
    })
}

fn kubernetes(peer: Option<&Path>) -> Result<Vec<Row>> {
    let lab = Lab::bridge(3, 1)?;
    let server = ApiServer::start(lab.host("n1"))?;
    lab.nodes().try_for_each(|node| server.register(node, true))?;
    let admin = Admin::new(&server, lab.host("n1"))?;
    let objects: Vec<String> = (0..SERVICES).flat_map(services::object).collect();
    eventually(TIMEOUT, "the Services", || admin.apply(&objects.join("\n---\n")))?;

    let control_plane = |lease, address| {
        vec![
            ("svc_enable", "false"),
            ("vip_leasename", lease),
            ("address", address),
            ("vip_subnet", "32,128"),
        ]
    };
    let cases = [
        ("control plane, IPv4", 20.0, "10.77.0.101", control_plane("ipv4", "10.77.0.101")),
        (
            "control plane, dual stack",
            24.0,
            "fd77::102",
            control_plane("dual", "10.77.0.102,fd77::102"),
        ),
        ("100 Services", 32.0, &services::address(SERVICES - 1), vec![("cp_enable", "false")]),
    ];
    let (home, mut subjects) = (services::home(&server.kubeconfig())?, Vec::new());
    for ((name, target, vip, settings), node) in cases.into_iter().zip(lab.nodes()) {
        let launch = managing(node, &server.kubeconfig(), &settings);
        subjects.push(match peer {
            None => Subject::start(name, Some(target), node, "", launch)?,
            Some(peer) => Subject::start(
                &format!("{name}, peer"),
                None,
                node,
                "",
                launch.program(peer).environment("HOME", &home),
            )?,
        });
        eventually(3 * TIMEOUT, name, || owner(lab.host("c1"), vip.parse()?))?;
    }
    rows(subjects)
}

fn hosts() -> Result<Vec<Row>> {
    let lab = Lab::bridge(3, 1)?;
    let config = |name| {
        let mut config = Config::of(&lab, lab.host(name), &web(&lab));
        by_quorum(&mut config);
        config
    };
    let _second = Agent::start(lab.host("n2"), &config("n2"))?;
    let subjects = vec![
        Subject::start(
            "plain host",
            Some(24.0),
            lab.host("n1"),
            &config("n1").to_string(),
            Launch::default(),
        )?,
        Subject::start(
            "witness",
            Some(10.0),
            lab.host("n3"),
            &config("n3").as_witness(),
            Launch::default(),
        )?,
    ];
    eventually(3 * TIMEOUT, "an owner", || lab.owner_of(VIPS[0]))?;
    rows(subjects)
}

/// A plain host whose flow tables grow step by step.
fn under_load() -> Result<Vec<Row>> {
    let container = Container::new()?;
    let lab = Lab::bridge(1, 1)?;
    let balancers = web(&lab);
    let setup = Setup { launch: container.enter(Launch::default()), ..Setup::default() };
    let cluster = Cluster::start_as(lab, &balancers, setup)?;

    let row = |event: String| -> Result<Row> {
        thread::sleep(SETTLE_TIME);
        let name = format!("plain host after {event}: working set");
        Ok(Row::single(name, "MiB", container.working_set()?))
    };

    cluster.client.connect(Burst::new((VIPS[0], 80), CONNECTIONS))?.expect_all(CONNECTIONS)?;
    let mut rows = vec![row(format!("{CONNECTIONS} connections"))?.at_most(28.0)];

    let owner = cluster.host("n1").mac();
    for vip in VIPS {
        let flood =
            Flood::start(cluster.host("c1"), owner, (vip, 80).into(), Transport::Tcp, None)?;
        thread::sleep(FLOOD_TIME);
        flood.finish()?;
        rows.push(row(format!("a SYN flood to {vip}"))?);
    }
    Ok(rows)
}

impl Subject {
    fn start(
        name: &str,
        target: Option<f64>,
        host: &Host,
        config: &str,
        launch: Launch,
    ) -> Result<Self> {
        let container = Container::new()?;
        let agent = Agent::start_as(host, config, &container.enter(launch))?;
        Ok(Self { name: name.to_owned(), target, agent, container })
    }
}

fn rows(mut subjects: Vec<Subject>) -> Result<Vec<Row>> {
    thread::sleep(WARM_UP);
    let mut rows = Vec::new();
    for Subject { name, target, agent, container } in &mut subjects {
        agent.process().expect_running()?;
        let row = |what, value| Row::single(format!("{name}: {what}"), "MiB", value);
        rows.push(
            target.iter().copied().fold(row("working set", container.working_set()?), Row::at_most),
        );
        rows.push(row("peak", container.peak()?));
        rows.push(row("resident", agent.process().resident()? as f64 / f64::from(1 << 20)));
    }
    Ok(rows)
}
