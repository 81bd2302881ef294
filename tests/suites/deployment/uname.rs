//! What `uname` says changes nothing.

use anyhow::{Result, ensure};
use lab::uname::{SYSTEMS, pretend};
use lab::{
    Agent, BACKEND_PORT, Balancer, Config, Connection, Lab, Launch, Server, TIMEOUT, Transport,
    VIPS, backends, eventually,
};

#[test]
fn all_programs_load_whatever_the_kernel_calls_itself() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let _server = Server::on_port(node, BACKEND_PORT)?;
    let web = [Balancer::new("web", Transport::Tcp, 80, backends([node], BACKEND_PORT))];
    let config = Config::of(&lab, node, &web).to_string();
    node.shell("mount -t tmpfs none /sys/kernel/btf || true")?;

    for system in SYSTEMS {
        let words = pretend(system);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let mut agent = Agent::start_as(node, &config, &Launch::default().through(&words))?;
        agent.wait_for(&web)?;
        eventually(TIMEOUT, "a connection", || {
            Connection::open(lab.host("c1"), (VIPS[0], 80).into())?.who()
        })?;

        let log = agent.log();
        ensure!(log.contains("socket load balancing enabled"), "{system:?}: {log}");
        agent.stop()?;
    }
    Ok(())
}
