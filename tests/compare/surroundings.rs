//! One fixed sequence in each of the surroundings: `cargo xtask test surroundings:: -- --ignored`.

use anyhow::{Result, ensure};

use crate::comparison::replay_in;
use crate::names::name;
use crate::plan::Mode;
use crate::plan::sequence::{Node, Place};
use crate::record::{Flow, Ownership, Record, Traffic};
use crate::time::Span;

/// No Pod is on n1, which owns our addresses.
const SERVICE: &str = "routed/v4 routed/v6; 0 set ipFamilyPolicy=RequireDualStack; \
                       0 start n2/a blue; 0 start n3/a blue; 5 set label=changed";

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_conntrack_bridge_fails_no_client() -> Result<()> {
    steady("conntrack-bridge")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_source_filter_fails_no_client() -> Result<()> {
    steady("source-filter")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_missing_route_fails_no_client() -> Result<()> {
    steady("missing-route")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_missing_route_breaks_no_connection_to_a_pod_that_cannot_be_excluded() -> Result<()> {
    let sequence = format!("{SERVICE}; 0 start n3/b blue; 0 start n3/c blue; 10 set label=changed");
    replay_in(Mode::Tc, "missing-route", &sequence)?;
    Ok(())
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_full_queue_fails_no_client() -> Result<()> {
    steady("full-queue")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_ban_by_fail2ban_holds() -> Result<()> {
    steady("fail2ban")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn a_generated_ruleset_holds() -> Result<()> {
    steady("rulesets")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn ufw_keeps_client_addresses_and_failover() -> Result<()> {
    lose_owner("ufw")
}

#[test]
#[ignore = "needs two cores for about a minute"]
fn firewalld_keeps_client_addresses_and_failover() -> Result<()> {
    lose_owner("firewalld")
}

fn steady(surroundings: &str) -> Result<()> {
    replay_in(Mode::Tc, surroundings, SERVICE)?;
    Ok(())
}

/// The verdict alone would accept a port that is left to kube-proxy.
fn lose_owner(surroundings: &str) -> Result<()> {
    let records = replay_in(Mode::Tc, surroundings, &format!("{SERVICE}; 6+10 reboot n1"))?;

    for record in &records {
        let mut events = record.address_events.iter();
        let has_moved = events.any(|event| event.ownership == Ownership::MovedFrom(Node::N1));
        ensure!(has_moved, "no address left n1");

        for flow in &record.ours {
            if flow.target.client.place != Place::Banned {
                expect_client_address(flow)?;
                expect_survival(record, flow)?;
            }
        }
    }
    Ok(())
}

fn expect_client_address(flow: &Flow) -> Result<()> {
    let client = flow.target.client;
    for (_, reply) in flow.replies() {
        ensure!(!reply.is_masqueraded, "{} from {client} was masqueraded", name(&flow.traffic));
    }
    Ok(())
}

fn expect_survival(record: &Record, flow: &Flow) -> Result<()> {
    let outage = record.outages[0];
    let Some(first) = flow.exchanges.first() else { return Ok(()) };
    if flow.traffic != Traffic::BusyTcp || first.span.from > outage.span.from {
        return Ok(());
    }

    let client = flow.target.client;
    let without_owner = Span::new(outage.span.from + 1000, outage.span.from + outage.length);
    let has_continued = flow.replies().any(|(at, _)| without_owner.contains(at));
    ensure!(has_continued, "a connection from {client} got no reply while n1 was dead");

    let has_lasted = flow.replies().any(|(at, _)| at >= record.span.to);
    ensure!(has_lasted, "a connection from {client} ended before the round");
    Ok(())
}
