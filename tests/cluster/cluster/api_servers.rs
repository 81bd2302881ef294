//! API availability when an API server stops.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::eventually;

use super::shared::{NODES, on_cluster};

/// Moving this manifest aside stops the API server.
const MANIFEST: &str = "/etc/kubernetes/manifests/kube-apiserver.yaml";
const DISABLED_MANIFEST: &str = "/etc/kubernetes/kube-apiserver.yaml";

const TIMEOUT: Duration = Duration::from_mins(2);

/// Clients send ten requests per second, a third of which would reach the stopped server.
const MAX_FAILURES: usize = 3;

#[test]
fn a_stopping_server_fails_few_requests() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let owner = site.holder("n1")?;
        let other = NODES.into_iter().find(|node| *node != owner).expect("three nodes");
        let clients = site.watch()?;
        let node = site.node(other);
        node.run(&["mv", MANIFEST, DISABLED_MANIFEST])?;
        let answers = || node.shell("exec 3<>/dev/tcp/127.0.0.1/6443").is_ok();
        let gone = eventually(TIMEOUT, "the API server's exit", || {
            ensure!(!answers(), "still listening");
            Ok(())
        });
        // No connection should be sent to the stopped server.
        std::thread::sleep(Duration::from_secs(10));
        node.run(&["mv", DISABLED_MANIFEST, MANIFEST])?;
        gone?;
        eventually(TIMEOUT, "the API server's restart", || {
            ensure!(answers(), "not listening");
            Ok(())
        })?;
        site.wait_ready(&NODES)?;
        let seen = clients.finish()?;
        let (failed, all) = seen.failures();
        ensure!(
            failed.len() <= MAX_FAILURES,
            "{} of {all} visits failed: {failed:?}",
            failed.len()
        );
        Ok(())
    })
}
