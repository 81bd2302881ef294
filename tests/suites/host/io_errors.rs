//! The agent survives an unwritable log, idle HTTP clients and an unreadable configuration file.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use lab::{Agent, Config, Lab, Launch, TIMEOUT, VIPS, eventually, owner};

const METRICS_ADDRESS: &str = "127.0.0.1:2112";

/// Runs a test on an owner, which must end cleanly afterwards.
fn with_owner(launch: &Launch, test: impl FnOnce(&mut Agent) -> Result<()>) -> Result<()> {
    let lab = Lab::bridge(1, 1)?;
    let node = lab.host("n1");
    let before = node.snapshot()?;
    let mut config = Config::of(&lab, node, &[]);
    config.extra = format!("prometheusServer: \"{METRICS_ADDRESS}\"\nprometheusDetails: true\n");
    let mut agent = Agent::start_as(node, &config.to_string(), launch)?;
    agent.wait_ready()?;
    test(&mut agent)?;
    ensure!(node.page(METRICS_ADDRESS.parse()?, "/healthz")?.0 == 200, "it is not healthy");
    eventually(TIMEOUT, "an owner", || owner(lab.host("c1"), VIPS[0]))?;
    ensure!(agent.stop()?.success(), "the agent exited with an error");
    before.expect_same(&node.snapshot()?)
}

#[test]
fn a_log_that_cannot_be_written_is_dropped() -> Result<()> {
    // The second is a pipe whose reader has ended.
    ["exec \"$@\" 2>/dev/full", "exec \"$@\" 2> >(:)"].into_iter().try_for_each(|line| {
        with_owner(&Launch::default().through(&["bash", "-c", line, "-"]), |agent| {
            ensure!(agent.log().is_empty(), "the log was written: {}", agent.log());
            Ok(())
        })
    })
}

#[test]
fn idle_http_connections_block_no_other_client() -> Result<()> {
    with_owner(&Launch::default(), |agent| {
        let pages: SocketAddr = METRICS_ADDRESS.parse()?;
        let open = |sent: &str| {
            let mut stream = TcpStream::connect_timeout(&pages, TIMEOUT)?;
            stream.write_all(sent.as_bytes())?;
            Ok(stream)
        };
        let sent = ["", "GET /metrics HTTP/1.1\r\nHo"].into_iter().cycle().take(64);
        let _idle = agent.host().in_net(|| sent.map(open).collect::<Result<Vec<_>>>())?;
        ["/healthz", "/readyz", "/metrics"].into_iter().try_for_each(|path| {
            ensure!(agent.host().page(pages, path)?.0 == 200, "{path} is refused");
            Ok(())
        })
    })
}

#[test]
fn a_file_that_becomes_a_fifo_is_refused() -> Result<()> {
    with_owner(&Launch::default(), |agent| {
        let file = agent.host().directory().join("config.yaml").display().to_string();
        agent.host().shell(&format!("mkfifo {file}.new; mv {file}.new {file}"))?;
        agent.wait_until("a refusal", |status| status["config"]["refused"].is_string()).map(drop)
    })
}
