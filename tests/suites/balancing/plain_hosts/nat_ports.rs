//! The source ports of NAT from the host's own address.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, BACKEND_PORT, Burst, Client, Connection, Host, Lab, VIPS, brief_or};

use super::{balancer, file, wait_for_vips, with_agents};

const EPHEMERAL: &str = "net.ipv4.ip_local_port_range";
const RESERVED: &str = "net.ipv4.ip_local_reserved_ports";

/// The lab's range.
const USUAL_RANGE: &str = "10000 65000";

/// The port of a server that closes first.
const CLOSING_PORT: u16 = 8081;

fn reserved(host: &Host) -> Result<String> {
    Ok(host.shell("cat /proc/sys/net/ipv4/ip_local_reserved_ports")?.trim().to_owned())
}

pub(super) fn a_wide_ephemeral_range_is_shared_with_the_host(lab: &Lab) -> Result<()> {
    let host = lab.host("n1");

    // A connection from the backend port would keep a later case's server from listening, until its TIME-WAIT ends.
    host.sysctl(&[(EPHEMERAL, "1024 65535"), (RESERVED, &format!("{BACKEND_PORT},60000"))])?;

    let result = share_ports(lab);
    host.sysctl(&[(EPHEMERAL, USUAL_RANGE)])?;
    result
}

fn share_ports(lab: &Lab) -> Result<()> {
    let [host, server] = ["n1", "x1"].map(|name| lab.host(name));
    let own_client = Client::start(host)?;
    let client = Client::start(lab.host("c1"))?;
    let direct = |vip| Burst::new((server.address_like(vip), BACKEND_PORT), 50).hold();

    // These have the ports that the clients will ask for.
    let mut open = Vec::new();
    for vip in VIPS {
        open.extend(own_client.connect(direct(vip).ports(50000..=50049))?.held);
    }

    let port = balancer(lab, &["x1"], "bindToVip: true, natSource: node");
    let text = file(host, &format!("singleNode: true, natPorts: auto, loadBalancers: [{port}]"));
    with_agents(vec![Agent::start_with(host, &text)?], |agents| {
        wait_for_vips(&mut agents[0])?;
        let ports = reserved(host)?;
        ensure!(ports == format!("{BACKEND_PORT},49152-65535"), "{ports}");

        for vip in VIPS {
            let translated =
                client.connect(Burst::new((vip, 80), 100).ports(50000..=50099).hold())?;
            translated.expect_all(100)?;
            translated.expect_client(host.address_like(vip))?;
            open.extend(translated.held);

            let own = own_client.connect(direct(vip))?;
            own.expect_all(50)?;
            ensure!(own.held.iter().all(|(who, _)| who.client.port() < 49152));
        }

        // The next agent releases what this one has reserved.
        agents[0].restart()?;
        wait_for_vips(&mut agents[0])?;
        for (_, connection) in &mut open {
            connection.echo("undisturbed")?;
        }
        Ok(())
    })?;

    let ports = reserved(host)?;
    ensure!(ports == format!("{BACKEND_PORT},60000"), "left reserved: {ports}");
    Ok(())
}

/// One client soon repeats its ports, and the other needs more NAT ports in a minute than there are.
pub(super) fn short_connections_do_not_wait_for_time_wait(lab: &Lab) -> Result<()> {
    let [host, server, repeating, other] = ["n1", "x1", "c1", "c2"].map(|name| lab.host(name));
    let (nat_ports, repeated_ports) =
        brief_or(("5000-6999", "20000 20199"), ("auto", "20000 21999"));
    let (rate, seconds) = brief_or((100, 8), (200, 70));

    let port =
        balancer(lab, &["x1"], "bindToVip: true, natSource: node, healthCheck: {type: none}")
            .replace(&BACKEND_PORT.to_string(), &CLOSING_PORT.to_string());
    let limits = brief_or("limits: {nat: 16384},", "");
    let keys = format!("singleNode: true, natPorts: {nat_ports}, {limits} loadBalancers: [{port}]");
    let listener = server.in_net(|| Ok(TcpListener::bind(("::", CLOSING_PORT))?))?;
    let has_ended = AtomicBool::new(false);

    with_agents(vec![Agent::start_with(host, &file(host, &keys))?], |agents| {
        wait_for_vips(&mut agents[0])?;
        repeating.sysctl(&[(EPHEMERAL, repeated_ports)])?;

        let results = thread::scope(|scope| {
            scope.spawn(|| answer_and_close(&listener, &has_ended));

            let mut clients = Vec::new();
            for vip in VIPS {
                for client in [repeating, other, other, other] {
                    clients.push(scope.spawn(move || visit_steadily(client, vip, rate, seconds)));
                }
            }
            let results = Vec::from_iter(clients.into_iter().map(thread::ScopedJoinHandle::join));

            // One more connection wakes the server.
            has_ended.store(true, Ordering::Relaxed);
            let _ = Connection::open(server, (server.v4(), CLOSING_PORT).into());
            results
        });

        repeating.sysctl(&[(EPHEMERAL, USUAL_RANGE)])?;
        for result in results {
            println!("slowest: {:?}", result.ok().context("a client panicked")??);
        }
        Ok(())
    })
}

fn answer_and_close(listener: &TcpListener, has_ended: &AtomicBool) {
    for mut stream in listener.incoming().flatten() {
        if has_ended.load(Ordering::Relaxed) {
            return;
        }
        let _ = stream.write_all(b"hello");
    }
}

/// Returns the time of the slowest connection. One that repeats a lost SYN takes over a second, and fails.
fn visit_steadily(client: &Host, vip: IpAddr, per_second: u32, seconds: u32) -> Result<Duration> {
    client.in_net(|| {
        let start = Instant::now();
        let mut slowest = Duration::ZERO;
        for number in 0..per_second * seconds {
            sleep((Duration::from_secs(1) * number / per_second).saturating_sub(start.elapsed()));

            let began = Instant::now();
            TcpStream::connect_timeout(&SocketAddr::new(vip, 80), Duration::from_secs(1))
                .and_then(|mut stream| {
                    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
                    stream.read_to_end(&mut Vec::new())
                })
                .with_context(|| format!("connection {number} from {} to {vip}", client.name()))?;
            slowest = slowest.max(began.elapsed());
        }
        Ok(slowest)
    })
}
