//! Where the link cannot decide, or an agent does not take part, a weaker rule applies and is reported.

use anyhow::{Context as _, Result, ensure};
use lab::{Services, eventually, responders, who_has};

use super::{
    API, LIMIT, TIMEOUT, api_is_stopped, briefly, expect_outage_text, expect_recorded,
    expect_survivors, hold_connections, lab, owner_loses_power, power_returns, settle, start, web,
};

fn expect_reason(cluster: &mut Services, node: &str, reason: &str) -> Result<()> {
    let agent = cluster.agent(node);
    agent.wait_until(reason, |it| {
        it["kubernetes"]["outage"]["reason"].to_string().contains(reason)
    })?;
    for command in ["status", "doctor"] {
        let text = agent.cli(&[command]).unwrap_or_else(|error| format!("{error:#}"));
        ensure!(text.contains(reason), "{command} does not name the cause: {text}");
    }
    Ok(())
}

/// Stops the API server until the address is withdrawn, and starts it again.
fn expect_strict_rule(cluster: &mut Services) -> Result<()> {
    cluster.server.process().kill()?;
    eventually(TIMEOUT, "the end of the Lease", || {
        ensure!(who_has(cluster.lab.host("c1"), web()[0])?.is_empty(), "there is an answer");
        Ok(())
    })?;
    cluster.server.restart()?;
    cluster.expect_all_pods(web()[0])
}

/// Drops what matches `rule` between all ports of the switch.
fn filter(cluster: &Services, rule: &str) -> Result<()> {
    let rules = format!(
        "add table bridge filter\nadd chain bridge filter forward {{ type filter hook forward priority 0; }}\n\
         add rule bridge filter forward {rule} drop\n"
    );
    cluster.lab.wire().feed(&["nft", "-f", "-"], &rules)
}

#[test]
fn one_strict_agent_restores_the_strict_rule() -> Result<()> {
    start(lab(2)?, &[])?.explain(|cluster| {
        settle(cluster, "link")?;
        cluster.admin.apply(
            "{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {name: plndr-svcs-lock, \
             namespace: kube-system}, spec: {holderIdentity: stranger}}",
        )?;
        expect_reason(cluster, "n1", "a Lease is held by Go kube-vip")?;
        let owner = settle(cluster, "link")?;
        let other = cluster
            .node_names()
            .into_iter()
            .find(|node| *node != owner)
            .context("no other node")?;
        cluster.agent(&other).restart_with("vip_strictlease", "true")?;
        ensure!(settle(cluster, "strict")? == owner, "the address has moved");
        expect_reason(cluster, &owner, &format!("the agent on {other} has vip_strictlease"))?;
        expect_strict_rule(cluster)?;
        cluster.agent(&owner).restart_with("vip_strictlease", "true")?;
        settle(cluster, "strict")?;
        expect_strict_rule(cluster)
    })
}

#[test]
fn filtered_messages_weaken_the_rule() -> Result<()> {
    let cluster = start(lab(3)?, &[])?;
    filter(&cluster, "ether type 0x88b5")?;
    cluster.explain(|cluster| {
        let owner = settle(cluster, "majority")?;
        expect_reason(cluster, &owner, "no other agent's frames arrive")?;
        api_is_stopped(cluster, &owner)?;
        // A majority takes over once the Lease's duration has passed.
        let gap = cluster.unanswered(web()[0], |cluster| {
            cluster.power_off(&owner)?;
            cluster.owner_other_than(web()[0], &owner).map(drop)
        })?;
        ensure!(gap > LIMIT, "taken over after {gap:?}, although the link proves nothing");
        [API, &owner].into_iter().try_for_each(|host| cluster.power_on(host))?;
        let owner = settle(cluster, "majority")?;

        // Only the claims are dropped, which begin with "kvlc".
        filter(cluster, "udp dport 10001 @th,64,32 0x6b766c63")?;
        cluster.expect_rule(&["n1", "n2", "n3"], "strict")?;
        expect_reason(cluster, &owner, "no messages from the agent on")?;
        expect_strict_rule(cluster)
    })
}

#[test]
fn a_closed_peer_port_does_not_matter_on_the_link() -> Result<()> {
    lab::without_bpf(|| {
        let cluster = start(lab(2)?, &[])?;
        filter(&cluster, "meta l4proto { tcp, udp } th dport 10001")?;
        cluster.explain(|cluster| {
            settle(cluster, "link")?;
            let (old, owner) = owner_loses_power(cluster, &[API])?;
            power_returns(cluster, &[API, &old], &owner)?;
            filter(cluster, "icmp type echo-request")?;
            expect_reason(cluster, &owner, "does not answer pings")
        })
    })
}

#[test]
fn an_owner_that_alone_loses_the_api_server_hands_over() -> Result<()> {
    start(lab(3)?, &[])?.explain(|cluster| {
        let (owner, mut open) = (settle(cluster, "link")?, hold_connections(cluster)?);
        briefly(cluster, "the owner loses the API server", |cluster| {
            cluster.lab.partition(&[&owner], &[API])?;
            let new = cluster.owner_other_than(web()[0], &owner)?;
            expect_outage_text(cluster, &owner, "addresses go to the agents that still reach it")?;
            cluster.lab.heal()?;
            expect_recorded(cluster, &new)
        })?;
        expect_survivors(cluster, &mut open, "")?;

        // Clients reach both ends of a link that fails in one direction.
        cluster.server.process().kill()?;
        let owner = cluster.lab.owner_of(web()[0])?;
        let others: Vec<_> =
            cluster.node_names().into_iter().filter(|node| *node != owner).collect();
        for is_outgoing in [false, true] {
            briefly(cluster, "a one-way link", |cluster| {
                for other in &others {
                    if is_outgoing {
                        cluster.lab.cut(&owner, other)
                    } else {
                        cluster.lab.cut(other, &owner)
                    }?;
                }
                std::thread::sleep(LIMIT);
                cluster.lab.heal()?;
                std::thread::sleep(LIMIT);
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
fn one_node_answers_after_an_owner_returns_without_its_agent() -> Result<()> {
    start(lab(3)?, &[("vip_leaseduration", "20")])?.explain(|cluster| {
        let old = settle(cluster, "link")?;
        let mut open = hold_connections(cluster)?;

        cluster.lab.isolate(&old)?;
        cluster.agent(&old).process().kill()?;
        cluster.owner_other_than(web()[0], &old)?;
        cluster.lab.heal()?;

        let orphan = cluster.lab.host(&old).mac();
        eventually(LIMIT, "one owner", || {
            let answers = responders(cluster.lab.host("c1"), web()[0])?;
            ensure!(answers == [orphan].into(), "{answers:?}");
            Ok(())
        })?;
        expect_survivors(cluster, &mut open, "")?;

        briefly(cluster, "its term ends", |cluster| {
            cluster.owner_other_than(web()[0], &old).map(drop)
        })?;
        expect_survivors(cluster, &mut open, "")
    })
}

#[test]
fn an_owner_that_loses_one_of_two_cards_hands_over() -> Result<()> {
    let lab = lab(3)?;
    lab.side_network(&["n1", "n2", "n3"])?;
    start(lab, &[])?.explain(|cluster| {
        let metadata = "annotations: {kube-vip.io/loadbalancerIPs: 10.77.200.110, \
                        kube-vip.io/serviceInterface: eth1}";
        cluster.serve("side", "web", metadata)?;
        cluster.expect_ingress("side", &["10.77.200.110"])?;
        let owner = settle(cluster, "link")?;
        cluster.power_off(API)?;
        briefly(cluster, "the owner's first card is unplugged", |cluster| {
            cluster.lab.unplug(&owner)?;
            cluster.owner_other_than(web()[0], &owner).map(drop)
        })?;
        briefly(cluster, "the second switch fails", |cluster| {
            ["n1side", "n2side", "n3side"].iter().try_for_each(|port| cluster.lab.unplug(port))?;
            std::thread::sleep(LIMIT);
            Ok(())
        })?;
        cluster.expect_new_client(web()[0], LIMIT)
    })
}
