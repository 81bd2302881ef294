//! Running in a container: a read-only root and the liveness probe.

use anyhow::{Context, Result, ensure};
use lab::{
    Agent, BACKEND_PORT, Config, Lab, Launch, Server, VIPS, eventually, owner, program, web,
};

/// As in a container with `readOnlyRootFilesystem: true` that nothing is mounted into.
const READ_ONLY: &str =
    "mount -t tmpfs -o ro tmpfs /run; mount -t tmpfs tmpfs /dev/shm; exec \"$0\" \"$@\"";

#[test]
fn a_read_only_root_is_enough() -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let (node, client) = (lab.host("n1"), lab.host("c1"));
    let _server = Server::on_port(node, BACKEND_PORT)?;
    let launch = Launch::default().through(&["unshare", "--mount", "sh", "-ec", READ_ONLY]);
    let config = Config::of(&lab, node, &web(&lab)).to_string();
    let mut agent = Agent::start_as(node, &config, &launch)?;
    let answered = eventually(lab::TIMEOUT, "an answer for the VIP", || {
        ensure!(owner(client, VIPS[0])? == node.mac(), "wrong owner");
        Ok(())
    });
    answered.with_context(|| agent.log())?;
    // Enter the container as `kubectl exec` does.
    let (program, pid) = (program()?, agent.process().pid().to_string());
    let program = program.to_str().context("a path that is not UTF-8")?;
    let status = node.run(&["nsenter", "--target", &pid, "--mount", program, "status"])?;
    ensure!(status.contains("ready"), "{status}");
    ensure!(agent.stop()?.success(), "{}", agent.log());
    Ok(())
}

#[test]
fn an_agent_that_hangs_fails_its_liveness_probe() -> Result<()> {
    let lab = Lab::bridge(1, 0)?;
    let node = lab.host("n1");
    let mut agent = Agent::start(node, &Config::of(&lab, node, &web(&lab)))?;
    agent.wait_ready()?;
    let probe = ["status", "--alive"];
    ensure!(agent.cli(&probe)?.is_empty(), "the probe should print nothing");
    agent.process().freeze()?;
    let hangs = agent.cli(&probe).expect_err("the agent is frozen");
    ensure!(format!("{hangs:#}").contains("failed: timed out after"), "{hangs:#}");
    agent.process().thaw()?;
    agent.cli(&probe)?;
    ensure!(agent.stop()?.success(), "{}", agent.log());
    // The probe passes without a status socket, since a starting agent may be waiting for the API server.
    agent.cli(&probe)?;
    Ok(())
}
