//! Egress beside the plugin's masquerading and NetworkPolicies.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Connection, Server, eventually};

use super::cluster::{AGENTS, Cluster, TIMEOUT};
use crate::egress::while_downloading;

pub(super) fn egress(cluster: &mut Cluster) -> Result<()> {
    let service = cluster.serve("egress", &AGENTS, "externalTrafficPolicy: Cluster")?;
    let (outside, vip) = (cluster.host("c1").clone(), service.targets[0].ip());
    let _servers = [Server::on_port(&outside, 9000)?, Server::on_port(&outside, 9001)?];
    let [allowed, denied] = [9000, 9001].map(|port| SocketAddr::from((outside.v4(), port)));
    let services = &mut cluster.services;
    services.annotate("egress", &[("egress", "true")])?;
    services.pods().iter().try_for_each(|pod| pod.host().expect_source(denied, vip).map(drop))?;
    cluster.network.restrict_egress(services, "egress", allowed.port())?;
    let (owner, mut downloads) = (services.lab.owner_of(vip)?, Vec::new());
    for pod in services.pods() {
        eventually(TIMEOUT, "the policy", || {
            ensure!(
                Connection::open_from(pod.host(), denied, None, Duration::from_secs(1)).is_err()
            );
            Ok(())
        })?;
        let connection = pod.host().expect_source(allowed, vip)?;
        downloads.extend((pod.node().name() != owner).then_some(connection));
    }
    while_downloading(downloads, || {
        services.agent(&owner).process().kill()?;
        eventually(TIMEOUT, "another owner", || {
            ensure!(services.lab.owner_of(vip)? != owner);
            Ok(())
        })
    })?;
    cluster.start_agents(&[])
}
