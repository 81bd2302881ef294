//! A cluster keeps its leased addresses from Go kube-vip to this agent, and back.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use lab::{Agent, Services, eventually, managing};

use super::{
    DUAL_STACK, IPV4, TIMEOUT, annotated, annotation, dnsmasq, expect_leases, lab, leased, owner,
};

#[test]
#[ignore = "needs Go kube-vip, whose path is in KUBE_VIP_GO"]
fn leases_survive_a_migration() -> Result<()> {
    let go = PathBuf::from(std::env::var_os("KUBE_VIP_GO").context("KUBE_VIP_GO is not set")?);
    let lab = lab(1)?;
    lab.pod_network()?;
    Services::without_agents(lab)?.explain(|cluster| {
        let server = dnsmasq(&cluster.lab, &[])?;
        cluster.run_pod("n1", "web")?;
        cluster.serve("a", "web", &annotated(&[DUAL_STACK, "loadbalancerHostname=shop"]))?;
        cluster.serve_with("b", "web", &annotated(&[IPV4]), "ipFamilyPolicy: SingleStack")?;
        let node = cluster.lab.host("n1").clone();
        let settings = [("cp_enable", "false"), ("address", ""), ("vip_subnet", "32,128")];
        let launch = managing(&node, &cluster.server.kubeconfig(), &settings).program(&go);
        let mut old = Agent::start_as(&node, "", &launch)?;
        let addresses = |cluster: &Services| {
            anyhow::Ok([&leased::<2>(cluster, "a")?[..], &leased::<1>(cluster, "b")?].concat())
        };
        let vips = addresses(cluster).with_context(|| old.log() + &old.output())?;
        let identities = || {
            anyhow::Ok(
                expect_leases(&server, &vips)?
                    .iter()
                    .map(|it| it[1..].join(" "))
                    .collect::<Vec<_>>(),
            )
        };
        let (before, mac) = (identities()?, annotation(cluster, "a", "hwaddr")?);
        println!("{before:#?}");

        old.process().kill()?;
        cluster.start_agent("n1", &[])?;
        eventually(TIMEOUT, "confirmed leases", || {
            let clients = cluster.status_of("n1")?["dhcp"].take();
            ensure!((0..3).all(|index| clients[index]["state"] == "bound"), "{clients}");
            Ok(())
        })?;
        ensure!(identities()? == before && addresses(cluster)? == vips, "{}", server.log());
        owner(&cluster.lab, &vips[..2], &mac, "")?;
        vips.iter().try_for_each(|vip| cluster.expect_all_pods(*vip))?;

        cluster.agent("n1").stop()?;
        old.restart()?;
        eventually(TIMEOUT, "Go's addresses", || {
            let held = node.shell("ip addr show type macvlan")?;
            ensure!(
                vips.iter().filter(|it| it.is_ipv4()).all(|it| held.contains(&format!("{it}/"))),
                "{held}"
            );
            Ok(())
        })
        .with_context(|| old.log() + &server.log())
    })
}
