//! A backend that stops listening refuses no client, while another one works.

use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{
    Agent, ArrivalCounts, Arrivals, Attempt, BACKEND_PORT, Connection, Host, Lab, Server, Services,
    Topology, VIPS, eventually,
};

use super::{TIMEOUT, backend, handshakes, serve, set_firewall, vips};

/// Runs `event` while 100 clients a second arrive at each address, and expects that none is refused.
fn expect_no_refusal(
    client: &Host,
    vips: [IpAddr; 2],
    event: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let clients = vips.map(|vip| Arrivals::start(client, (vip, 80), 100));
    sleep(Duration::from_millis(300));
    event()?;
    sleep(Duration::from_millis(1500));

    for arrivals in clients {
        let counts = arrivals?.finish()?;
        println!("{counts:?}");
        ensure!(
            matches!(counts, ArrivalCounts { served: 100.., refused: 0, unanswered: 0, .. }),
            "{counts:?}"
        );
    }
    Ok(())
}

pub(super) fn rolling_update(cluster: &mut Services) -> Result<()> {
    serve(cluster, &["n1"])?;
    let client = cluster.lab.host("c1").clone();
    expect_no_refusal(&client, vips(), || (0..4).try_for_each(|_| cluster.roll_pods("web")))?;

    let events = cluster.admin.get("/api/v1/namespaces/default/events")?.to_string();
    ensure!(!events.contains("ConnectionsFail"), "{events}");
    Ok(())
}

pub(super) fn most_pods_stop(cluster: &mut Services) -> Result<()> {
    let pods = serve(cluster, &["n1", "n2", "n2"])?;
    let client = cluster.lab.host("c1").clone();

    for (pod, node) in pods.iter().zip(["n1", "n2"]) {
        expect_no_refusal(&client, vips(), || cluster.set_listening(pod.name(), false))?;

        let status = cluster.status_of(node)?;
        let entry = backend(&status, "tcp", (pod.v4(), BACKEND_PORT))?;
        ensure!(handshakes(entry, "withheld") > 0, "{entry}");
    }
    Ok(())
}

/// One backend is on the agent's host, and the other is reached by NAT.
fn start_agent(lab: &Lab, check: &str, more: &str) -> Result<Agent> {
    let backends = lab::backends([lab.host("n1"), lab.host("x1")], BACKEND_PORT);
    let backends =
        Vec::from_iter(backends.iter().map(|backend| format!("{{address: '{}'}}", backend.ip())));
    let config = format!(
        "{{interface: eth0, singleNode: true, vip: [{}, '{}'], loadBalancers: [{{port: 80, bindToVip: true, \
         healthCheck: {{{check}}}, backendPort: {BACKEND_PORT}, backends: [{}]}}], {more}}}",
        VIPS[0],
        VIPS[1],
        backends.join(", ")
    );

    let mut agent = Agent::start_with(lab.host("n1"), &config)?;
    agent.wait_ready()?;
    Ok(agent)
}

fn expect_reached(lab: &Lab, server: &str) -> Result<()> {
    for vip in VIPS {
        eventually(TIMEOUT, server, || {
            ensure!(Connection::open(lab.host("c1"), (vip, 80).into())?.who()?.host == server);
            Ok(())
        })?;
    }
    Ok(())
}

/// Waits until refusals arrive before the client would retransmit.
fn expect_prompt_refusals(lab: &Lab) -> Result<()> {
    eventually(TIMEOUT, "prompt refusals", || {
        let mut refused = 0;
        for _ in 0..20 {
            let attempt =
                Attempt::to(lab.host("c1"), (VIPS[0], 80).into(), Duration::from_millis(700))?;
            ensure!(attempt != Attempt::Silence, "a refusal was withheld");
            refused += u32::from(attempt == Attempt::Refused);
        }
        ensure!(refused > 0, "no client was refused");
        Ok(())
    })
}

#[test]
fn a_refusal_is_withheld_only_while_a_retry_can_help() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    let client = lab.host("c1");
    let mut agent = start_agent(&lab, "type: none", "")?;

    for (stopped, other) in [("x1", "n1"), ("n1", "x1")] {
        let server = Server::on_port(lab.host(stopped), BACKEND_PORT)?;
        let _other = Server::on_port(lab.host(other), BACKEND_PORT)?;
        expect_reached(&lab, stopped)?;
        expect_reached(&lab, other)?;
        expect_no_refusal(client, VIPS, || {
            drop(server);
            Ok(())
        })?;
    }

    println!("no backend listens");
    expect_prompt_refusals(&lab)?;

    println!("outlier detection is off");
    let _local = Server::on_port(lab.host("n1"), BACKEND_PORT)?;
    agent.stop()?;
    agent = start_agent(&lab, "type: none", "outlierDetection: false")?;
    expect_prompt_refusals(&lab)?;
    let status = agent.status()?;
    ensure!(
        handshakes(backend(&status, "tcp", (lab.host("x1").v4(), BACKEND_PORT))?, "withheld") == 0
    );

    println!("the backend passes its probe, so the second refusal is final");
    let remote = Server::on_port(lab.host("x1"), BACKEND_PORT)?;
    agent.stop()?;
    agent = start_agent(&lab, "type: none", "")?;
    expect_reached(&lab, "x1")?;
    set_firewall(
        lab.host("n1"),
        "input",
        &format!("ip6 saddr {} tcp dport 8080 reject with tcp reset", client.v6()),
    )?;
    let attempt = eventually(TIMEOUT, "a connection to n1", || {
        let attempt = Attempt::to(client, (VIPS[1], 80).into(), Duration::from_millis(1900))?;
        ensure!(attempt != Attempt::Accepted);
        Ok(attempt)
    })?;
    ensure!(attempt == Attempt::Refused, "{attempt:?}");

    println!("no agent runs");
    agent.process().kill()?;
    drop(remote);
    expect_prompt_refusals(&lab)
}

#[test]
fn a_rolling_restart_of_two_servers_refuses_no_client() -> Result<()> {
    let lab = Lab::new(&Topology::bridge(1, 1)?.and("x1")?)?;
    let mut servers = vec![
        Server::on_port(lab.host("n1"), BACKEND_PORT)?,
        Server::on_port(lab.host("x1"), BACKEND_PORT)?,
    ];

    // With the check, the first server is still waiting for `rise` when the second stops.
    for check in ["type: none", "type: tcp, period: 500ms, fall: 4, rise: 3"] {
        println!("{check}");
        let mut agent = start_agent(&lab, check, "")?;
        expect_reached(&lab, "n1")?;
        expect_reached(&lab, "x1")?;

        expect_no_refusal(lab.host("c1"), VIPS, || {
            for host in ["n1", "x1"] {
                servers.remove(0);
                sleep(Duration::from_millis(2500));
                servers.push(Server::on_port(lab.host(host), BACKEND_PORT)?);
            }
            Ok(())
        })?;
        agent.stop()?;
    }
    Ok(())
}
