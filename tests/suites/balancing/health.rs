//! Health checks of backends that stop, hang, refuse connections or present a bad certificate.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, Attempt, Authority, BACKEND_PORT, Balancer, Burst, Cluster, Host, Lab, Process, Server,
    TIMEOUT, Transport, VIPS, Web, backends, eventually,
};
use serde_json::Value;

/// Port of the HTTP health endpoints.
const WEB_PORT: u16 = 8081;

/// Fast check timing that still tolerates a loaded machine.
const FAST_CHECK: &str = "period: 300ms, timeout: 300ms, fall: 3, rise: 2";

/// Slower timing for HTTPS checks: the TLS handshakes of all hosts share two CPUs.
const SLOW_CHECK: &str = "period: 1s, timeout: 1s, fall: 3, rise: 2";

fn balancer(lab: &Lab, check: &str) -> Balancer {
    let pace = if check.starts_with("type: https") { SLOW_CHECK } else { FAST_CHECK };
    Balancer::new("web", Transport::Tcp, 80, backends(lab.nodes(), BACKEND_PORT))
        .with(&format!("healthCheck: {{{check}, {pace}}}"))
}

fn on(host: &Host, port: u16) -> [SocketAddr; 2] {
    [(host.v4(), port).into(), (host.v6(), port).into()]
}

/// The backends of a node, as an agent's status has them, in all frontends.
fn backends_on(status: &Value, node: &str) -> Vec<Value> {
    let all = status["frontends"].as_array().into_iter().flatten();
    let all = all.flat_map(|frontend| frontend["backends"].as_array().into_iter().flatten());
    all.filter(|backend| backend["node"] == node).cloned().collect()
}

/// Waits until every agent reports the backends of `node` as up or down.
fn wait_for_health(cluster: &mut Cluster, node: &str, up: bool) -> Result<Vec<Value>> {
    let state = if up { "ready" } else { "not ready" };
    let mut seen = Vec::new();
    for agent in cluster.agents.all() {
        let status = agent.wait_until(&format!("the backends of {node} {state}"), |status| {
            let backends = backends_on(status, node);
            let agrees = |one: &Value| one["health"]["up"] == up && one["state"] == state;
            !backends.is_empty() && backends.iter().all(agrees)
        })?;
        seen.push(status);
    }
    Ok(seen)
}

/// Asserts that every agent reports `error` for the backends of `node`.
fn expect_health_error(statuses: &[Value], node: &str, error: &str) -> Result<()> {
    for backend in statuses.iter().flat_map(|status| backends_on(status, node)) {
        let health = &backend["health"];
        let output = health["error"].as_str().is_some_and(|output| output.contains(error));
        ensure!(output && backend["reason"] == health["error"], "no {error:?}: {backend:#}");
    }
    Ok(())
}

fn served_by(cluster: &Cluster, nodes: &[&str]) -> Result<()> {
    // Tables differ between hosts briefly after a change, which can reset a new connection.
    std::thread::sleep(Duration::from_secs(1));
    for vip in VIPS {
        let report = cluster.client.connect(Burst::new((vip, 80), 600))?;
        report.expect_all(600)?;
        report.expect_even(nodes, 0.3)?;
    }
    Ok(())
}

#[test]
fn a_stopped_server_is_excluded_until_it_recovers() -> Result<()> {
    Cluster::run(
        3,
        |lab| vec![balancer(lab, "type: tcp")],
        |cluster| {
            served_by(cluster, &["n1", "n2", "n3"])?;
            drop(cluster.servers.remove(1));
            let statuses = wait_for_health(cluster, "n2", false)?;
            expect_health_error(&statuses, "n2", "connect: connection refused")?;
            for agent in cluster.agents.all() {
                let log = agent.log();
                let output = "backend is down: connecting to 10.77.0.12:8080 failed 3 times";
                ensure!(log.contains(output), "{log}");
            }
            served_by(cluster, &["n1", "n3"])?;
            let held = cluster.client.connect(Burst::new((VIPS[0], 80), 300).hold())?;
            held.expect_all(300)?;
            let n2 = cluster.host("n2").clone();
            cluster.servers.push(Server::on_port(&n2, BACKEND_PORT)?);
            let statuses = wait_for_health(cluster, "n2", true)?;
            ensure!(
                statuses.iter().flat_map(|s| backends_on(s, "n2")).all(|b| b["reason"].is_null())
            );
            served_by(cluster, &["n1", "n2", "n3"])?;
            ensure!(held.held.len() == 300);
            Ok(())
        },
    )
}

/// Helper process: the server that the next test freezes.
#[test]
#[ignore = "runs forever; a test starts it in a host and kills it"]
fn a_server_in_a_process_of_its_own() -> Result<()> {
    let name = std::env::var("LAB_SERVER").context("started by hand")?;
    let own = std::env::var("LAB_ADDRESSES")?;
    let at = |port: u16| {
        own.split(',').map(move |ip| Ok((ip.parse::<std::net::IpAddr>()?, port).into()))
    };
    let _server = Server::here(&name, &at(BACKEND_PORT).collect::<Result<Vec<_>>>()?)?;
    let _web = Web::here(&at(WEB_PORT).collect::<Result<Vec<_>>>()?)?;
    loop {
        std::thread::park();
    }
}

fn server_process(host: &Host) -> Result<Process> {
    let mut command = host.command(std::env::current_exe()?);
    command.args(["--ignored", "--exact", "balancing::health::a_server_in_a_process_of_its_own"]);
    command.env("LAB_SERVER", host.name());
    command.env("LAB_ADDRESSES", format!("{},{}", host.v4(), host.v6()));
    let process = host.spawn("server", command)?;
    eventually(TIMEOUT, "a server of its own", || {
        for address in on(host, WEB_PORT) {
            ensure!(Attempt::to(host, address, TIMEOUT)? == Attempt::Accepted);
        }
        Ok(())
    })?;
    Ok(process)
}

/// The kernel still accepts connections for a hung server, so only an HTTP check detects the hang.
#[test]
fn a_server_that_hangs_is_found_by_an_http_check_and_not_by_connecting() -> Result<()> {
    let lab = Lab::bridge(2, 1)?;
    let process = server_process(lab.host("n2"))?;
    let _server = Server::on_port(lab.host("n1"), BACKEND_PORT)?;
    let _web = Web::start(lab.host("n1"), &on(lab.host("n1"), WEB_PORT))?;
    let mut http = balancer(&lab, &format!("type: http, port: {WEB_PORT}, path: /healthz"));
    let mut tcp = balancer(&lab, "type: tcp");
    tcp.port = 81;
    (http.name, tcp.name) = ("by HTTP".into(), "by TCP".into());
    let mut agents = lab::Agents::start(&lab, &[http, tcp])?;
    let n2 = lab.host("n2");
    let health = |status: &Value, name: &str| {
        let all = status["frontends"].as_array().into_iter().flatten();
        let all = all.filter(|frontend| frontend["name"] == name);
        let all = all.flat_map(|one| one["backends"].as_array().into_iter().flatten());
        let ours = all.filter(|one| {
            one["address"] == n2.v4().to_string().as_str()
                || one["address"] == n2.v6().to_string().as_str()
        });
        ours.map(|backend| backend["health"].clone()).collect::<Vec<_>>()
    };
    process.freeze()?;
    for agent in agents.all() {
        let status = agent.wait_until("the hung server found", |status| {
            let found = health(status, "by HTTP");
            found.len() == 2 && found.iter().all(|health| health["up"] == false)
        })?;
        for found in health(&status, "by HTTP") {
            let expected = format!("http: timeout after 300ms (check port {WEB_PORT})");
            ensure!(found["error"] == expected, "{found}");
        }
        for found in health(&status, "by TCP") {
            ensure!(found["up"] == true, "{found}");
        }
    }
    process.thaw()?;
    for agent in agents.all() {
        agent.wait_until("the thawed server found", |status| {
            health(status, "by HTTP").iter().all(|health| health["up"] == true)
        })?;
    }
    Ok(())
}

#[test]
fn a_firewalled_server_is_excluded() -> Result<()> {
    Cluster::run(
        3,
        |lab| vec![balancer(lab, "type: tcp")],
        |cluster| {
            cluster.host("n3").feed(
                &["nft", "-f", "-"],
                "add table inet wall\n\
                 add chain inet wall in { type filter hook input priority 0; }\n\
                 add rule inet wall in tcp dport 8080 drop\n",
            )?;
            let statuses = wait_for_health(cluster, "n3", false)?;
            expect_health_error(&statuses, "n3", "connect: timeout after 300ms")?;
            served_by(cluster, &["n1", "n2"])?;
            cluster.host("n3").shell("nft delete table inet wall")?;
            wait_for_health(cluster, "n3", true)?;
            served_by(cluster, &["n1", "n2", "n3"])
        },
    )
}

#[test]
fn https_requires_a_trusted_certificate_and_a_good_status() -> Result<()> {
    let lab = Lab::bridge(3, 1)?;
    let (ours, other) = (Authority::new()?, Authority::new()?);
    let file = lab.directory().join("ca.pem");
    std::fs::write(&file, ours.pem())?;
    let start = |node: &str, by: &Authority| {
        Web::with_tls(lab.host(node), &on(lab.host(node), WEB_PORT), by)
    };
    let webs = [start("n1", &ours)?, start("n2", &ours)?];
    let mut third = Some(start("n3", &ours)?);
    let check = format!(
        "type: https, port: {WEB_PORT}, caFile: {}, path: /livez, status: 200",
        file.display()
    );
    let balancers = [balancer(&lab, &check)];
    let cluster = Cluster::start(lab, &balancers)?;
    let test = |cluster: &mut Cluster| {
        drop(third.take());
        let n3 = cluster.host("n3").clone();
        let liar = Web::with_tls(&n3, &on(&n3, WEB_PORT), &other)?;
        let statuses = wait_for_health(cluster, "n3", false)?;
        expect_health_error(&statuses, "n3", "tls: invalid peer certificate")?;
        served_by(cluster, &["n1", "n2"])?;
        webs[1].answer(503);
        let statuses = wait_for_health(cluster, "n2", false)?;
        expect_health_error(&statuses, "n2", "http: status 503")?;
        served_by(cluster, &["n1"])?;
        drop(liar);
        let _honest = Web::with_tls(&n3, &on(&n3, WEB_PORT), &ours)?;
        wait_for_health(cluster, "n3", true)?;
        served_by(cluster, &["n1", "n3"])?;
        // The CA file is reloaded when it changes.
        std::fs::write(&file, other.pem())?;
        for agent in cluster.agents.all() {
            agent.wait_until("n1's certificate to be rejected", |status| {
                backends_on(status, "n1").iter().all(|one| {
                    let error = one["health"]["error"].as_str();
                    error.is_some_and(|error| error.contains("invalid peer certificate"))
                })
            })?;
        }
        Ok(())
    };
    cluster.explain(test)
}

#[test]
fn the_all_down_policy_keeps_refuses_or_drops() -> Result<()> {
    let set = |lab: &Lab, settings: &[&str]| {
        let balancer = balancer(lab, "type: tcp");
        vec![settings.iter().fold(balancer, |balancer, setting| balancer.with(setting))]
    };
    Cluster::run(
        2,
        |lab| set(lab, &["allDown: keep"]),
        |cluster| {
            cluster.servers.clear();
            for agent in cluster.agents.all() {
                let status = agent.wait_until("all are down and kept", |status| {
                    let notices = status["notices"].as_array().into_iter().flatten();
                    let kept = notices.filter(|notice| {
                        notice.as_str().is_some_and(|text| text.contains("failing open"))
                    });
                    kept.count() == 2
                })?;
                for backend in ["n1", "n2"].iter().flat_map(|name| backends_on(&status, name)) {
                    ensure!(backend["state"] == "ready" && backend["health"]["up"] == false);
                    ensure!(backend["share"] == 0.5, "{backend}");
                }
                ensure!(agent.log().contains("failing open"), "{}", agent.log());

                let text = agent.cli(&["status"])?;
                let mut errors = text.lines().filter(|line| line.starts_with("error:"));
                ensure!(errors.any(|line| line.contains("failing open")), "{text}");
                ensure!(text.contains("connection refused"), "{text}");
            }
            let clients = |cluster: &Cluster| -> Result<Vec<Attempt>> {
                let timeout = Duration::from_millis(700);
                let one = |vip| Attempt::to(cluster.host("c1"), (vip, 80).into(), timeout);
                VIPS.into_iter().map(one).collect()
            };
            // The backend's own kernel refuses.
            ensure!(clients(cluster)? == [Attempt::Refused; 2]);
            for (settings, expected, counter) in [
                (&[][..], Attempt::Refused, "no_backend_reset"),
                (&["allDown: refuse", "noBackend: drop"], Attempt::Silence, "no_backend_dropped"),
            ] {
                for agent in cluster.agents.all() {
                    let balancers = set(&cluster.lab, settings);
                    let config = lab::Config::of(&cluster.lab, agent.host(), &balancers);
                    agent.rewrite(&config)?;
                    agent.wait_until("all are down and left out", |status| {
                        ["n1", "n2"].iter().all(|name| {
                            let backends = backends_on(status, name);
                            backends.iter().all(|one| one["state"] == "not ready")
                        })
                    })?;
                }
                eventually(TIMEOUT, "clients are treated so", || {
                    let found = clients(cluster)?;
                    ensure!(found == [expected; 2], "{found:?}, not {expected:?}");
                    let status = cluster.agents.on("n1").status()?;
                    ensure!(status["counters"][counter].as_u64() > Some(0), "{status}");
                    Ok(())
                })?;
            }
            let nodes = cluster.lab.nodes().cloned().collect::<Vec<_>>();
            for node in &nodes {
                cluster.servers.push(Server::on_port(node, BACKEND_PORT)?);
                wait_for_health(cluster, node.name(), true)?;
            }
            served_by(cluster, &["n1", "n2"])
        },
    )
}

/// UDP backends have no health check by default, so this relies on detecting the failed host.
#[test]
fn a_failed_host_is_excluded_quickly() -> Result<()> {
    let balancers = |lab: &Lab| {
        let all = || backends(lab.nodes(), BACKEND_PORT);
        vec![
            Balancer::new("web", Transport::Tcp, 80, all()).with("healthCheck: {type: none}"),
            Balancer::new("dns", Transport::Udp, 53, all()),
        ]
    };
    Cluster::run(3, balancers, |cluster| {
        cluster.lab.unplug("n3")?;
        let gone = Instant::now();
        let reported = |agent: &mut Agent| {
            agent.wait_until("n3 is out", |status| {
                let backends = backends_on(status, "n3");
                backends.len() == 4 && backends.iter().all(|one| one["way"] == "none")
            })
        };
        for node in ["n1", "n2"] {
            reported(cluster.agents.on(node))?;
            println!("{node} left n3 out {:?} after it was unplugged", gone.elapsed());
        }
        served_by(cluster, &["n1", "n2"])?;
        for vip in VIPS {
            cluster.client.send(Burst::new((vip, 53), 300))?.expect_all(300)?;
        }
        cluster.lab.plug_in("n3")?;
        for node in ["n1", "n2"] {
            cluster.agents.on(node).wait_until("n3 is back", |status| {
                backends_on(status, "n3").iter().all(|one| one["way"] == "peer")
            })?;
        }
        served_by(cluster, &["n1", "n2", "n3"])
    })
}

/// A health check reaches its own backend even if a frontend has the same address and port.
#[test]
fn health_checks_bypass_the_balancer() -> Result<()> {
    let own = |lab: &Lab| {
        let mut balancer = balancer(lab, "type: tcp").on_own_addresses();
        balancer.port = BACKEND_PORT;
        vec![balancer]
    };
    Cluster::run(2, own, |cluster| {
        // The cgroup hooks are active, and must not redirect the agents' own sockets.
        for agent in cluster.agents.all() {
            let status = agent.status()?;
            ensure!(status["clients"]["way"] == "led", "{}", status["clients"]);
        }
        drop(cluster.servers.remove(1));
        wait_for_health(cluster, "n2", false)?;
        // The backend must stay down: a load-balanced check would sometimes reach n1's server.
        for _ in 0..20 {
            std::thread::sleep(Duration::from_millis(100));
            for agent in cluster.agents.all() {
                let backends = backends_on(&agent.status()?, "n2");
                ensure!(backends.iter().all(|one| one["health"]["up"] == false), "{backends:?}");
            }
        }
        let n2 = cluster.host("n2").clone();
        cluster.servers.push(Server::on_port(&n2, BACKEND_PORT)?);
        wait_for_health(cluster, "n2", true)?;
        Ok(())
    })
}
