//! VIPs given as DNS names follow changes of their records.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Agent, ApiServer, Host, Lab, Mac, Services, VIPS, eventually, managing, owner, who_has};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Longer than the DNS refresh interval.
const REFRESH_WAIT: Duration = Duration::from_secs(8);

fn at(number: u8) -> IpAddr {
    IpAddr::from([10, 77, 0, number])
}

fn set_dns_records(lab: &Lab, names: &[(&str, IpAddr)]) -> Result<()> {
    lab.nodes().try_for_each(|node| node.lead(names))
}

/// Waits for an owner of `address`, and returns its MAC address.
fn answers(client: &Host, address: IpAddr) -> Result<Mac> {
    eventually(TIMEOUT, &format!("an answer at {address}"), || owner(client, address))
}

#[test]
fn the_control_plane_vip_follows_its_dns_name() -> Result<()> {
    const NAME: &str = "kube.lab";
    let lab = Lab::bridge(2, 1)?;
    let client = lab.host("c1");
    let server = ApiServer::start(lab.host("n1"))?;
    lab.nodes().try_for_each(|node| server.register(node, true))?;
    set_dns_records(&lab, &[])?;
    let more = [("address", NAME), ("dns_mode", "dual"), ("vip_subnet", "")];
    let launch = |node| managing(node, &server.kubeconfig(), &more);
    let start = |node| Agent::start_as(node, "", &launch(node));
    let mut agents = lab.nodes().map(start).collect::<Result<Vec<_>>>()?;
    let mut test = || -> Result<()> {
        // There is no such name yet.
        agents.iter_mut().try_for_each(|agent| agent.wait_ready().map(drop))?;
        eventually(TIMEOUT, "the DNS error in the log", || {
            let log = agents[0].log();
            ensure!(log.contains("failed to resolve kube.lab"), "{log}");
            Ok(())
        })?;
        set_dns_records(&lab, &VIPS.map(|vip| (NAME, vip)))?;
        let old = answers(client, VIPS[0])?;
        ensure!(answers(client, VIPS[1])? == old, "two owners");

        // Clients that cached the old address can still reach it.
        set_dns_records(&lab, &[(NAME, at(140)), (NAME, VIPS[1])])?;
        ensure!(answers(client, at(140))? == old, "another node has the new address");
        ensure!(owner(client, VIPS[0])? == old, "the old address has gone at once");

        set_dns_records(&lab, &[])?;
        std::thread::sleep(REFRESH_WAIT);
        ensure!(owner(client, at(140))? == old, "the address has gone with the name");
        agents.iter_mut().try_for_each(|agent| {
            ensure!(agent.stop()?.success(), "an agent exited with an error");
            Ok(())
        })?;
        ensure!(who_has(client, at(140))?.is_empty(), "unexpected reply");
        Ok(())
    };
    test().map_err(|error| {
        let logs = agents.iter().map(Agent::log).collect::<Vec<_>>();
        anyhow::anyhow!("{error:#}\n{}", logs.join("\n"))
    })
}

#[test]
fn a_service_follows_its_dns_name_and_an_unresolved_one_affects_no_other() -> Result<()> {
    const NAME: &str = "web.lab";
    Services::start(&[])?.explain(|cluster| {
        let named = |name: &str| format!("annotations: {{kube-vip.io/loadbalancerIPs: {name}}}");
        let web = |address: IpAddr| (NAME, address);
        set_dns_records(&cluster.lab, &[web(at(140))])?;
        cluster.run_pod("n1", "web")?;
        cluster.run_pod("n2", "web")?;
        cluster.serve("lost", "web", &named("nowhere.lab"))?;
        cluster.serve("web", "web", &named(NAME))?;
        cluster.expect_all_pods(at(140))?;
        cluster.expect_ingress("web", &["10.77.0.140"])?;
        cluster.expect_event("lost", "NameNotFound", "nowhere.lab")?;

        set_dns_records(&cluster.lab, &[web(at(141))])?;
        cluster.expect_all_pods(at(141))?;
        cluster.expect_all_pods(at(140))?;

        // The last resolved address stays in use, even for agents that start now.
        set_dns_records(&cluster.lab, &[])?;
        std::thread::sleep(REFRESH_WAIT);
        cluster.expect_all_pods(at(141))?;
        let owner = cluster.lab.owner_of(at(141))?;
        ensure!(cluster.agent(&owner).stop()?.success(), "the owner exited with an error");
        cluster.agent(&owner).restart()?;
        cluster.agent(&owner).wait_ready()?;
        cluster.expect_all_pods(at(141))
    })
}
