//! Agents under tight resource limits.

use anyhow::{Result, ensure};

use super::shared::{NODES, on_cluster};

#[test]
fn an_agent_runs_with_64_mib_of_memory() -> Result<()> {
    on_cluster(|shared| {
        let site = &shared.site;
        let manifest = site.manifest("n2")?;
        let limit = manifest.lines().skip_while(|line| line.trim() != "limits:");
        let limit = limit.map(str::trim).find(|line| line.starts_with("memory: "));
        let limit = limit.expect("a manifest limits memory");
        site.set_manifest("n2", &manifest.replacen(limit, "memory: 64Mi", 1))?;
        site.wait_ready(&NODES)?;
        // A crash-looping Pod is intermittently ready.
        let path = "jsonpath={.status.containerStatuses[0].restartCount}";
        let asked = format!("-n kube-system get pod kube-vip-n2 -o '{path}'");
        let restarts = site.kubectl("n2", &asked)?;
        ensure!(restarts == "0", "the container restarted {restarts} times");
        Ok(())
    })
}
