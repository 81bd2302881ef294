//! The control plane's address outlasts its API servers. These agents find each other without Nodes.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{ApiProxyMode, ControlPlane, VIPS, eventually};

use super::TIMEOUT;

/// The agents' `vip_leaseduration`.
const LEASE: Duration = Duration::from_secs(5);

fn expect_link_rule(plane: &mut ControlPlane) -> Result<()> {
    plane.others("").iter().try_for_each(|node| {
        let applies = |it: &serde_json::Value| it["kubernetes"]["outage"]["rule"] == "link";
        plane.agent(node).wait_until("the link rule", applies).map(drop)
    })
}

fn nothing_moves(plane: &mut ControlPlane, mode: ApiProxyMode, length: Duration) -> Result<()> {
    let owner = plane.owner()?;
    let unanswered = plane.stage(&format!("{mode:?} from all API servers"), |plane| {
        plane.set_gates(mode);
        std::thread::sleep(length);
        plane.set_gates(ApiProxyMode::True);
        let is_renewed = |it: &serde_json::Value| it["kubernetes"]["outage"]["kept_leases"] == 0;
        plane.agent(&owner).wait_until("a renewed Lease", is_renewed).map(drop)
    })?;
    ensure!(unanswered < Duration::from_secs(1), "unanswered for {unanswered:?}");
    ensure!(plane.owner()? == owner, "the address has moved from {owner}");
    Ok(())
}

fn owner_is_lost_during_an_outage(plane: &mut ControlPlane) -> Result<()> {
    let old = plane.owner()?;
    plane.set_gates(ApiProxyMode::None);
    let unanswered = plane.stage("the owner is unplugged", |plane| plane.lab.unplug(&old))?;
    ensure!(unanswered < LEASE / 2, "unanswered for {unanswered:?}");
    let new = plane.lab.owner_of(VIPS[0])?;
    plane.agent(&old).process().kill()?;
    plane.agent(&old).cli(&["cleanup", "--all"])?;
    plane.stage("the old owner and the API servers return", |plane| {
        plane.lab.plug_in(&old)?;
        plane.agent(&old).restart()?;
        plane.set_gates(ApiProxyMode::True);
        eventually(TIMEOUT, "the record", || {
            ensure!(plane.owner()? == new, "the address has moved from {new}");
            Ok(())
        })?;
        expect_link_rule(plane)
    })?;
    Ok(())
}

/// Each owner stops shortly after the other agents have restarted. No successor may sit out its one-second delay.
fn rolling_update(plane: &mut ControlPlane, rounds: usize) -> Result<()> {
    for round in 0..rounds {
        let owner = plane.owner()?;
        for other in plane.others(&owner).iter().take(1 + round % 2) {
            ensure!(plane.agent(other).stop()?.success(), "{other} exited with an error");
            plane.agent(other).restart()?;
            plane.agent(other).wait_ready()?;
        }
        std::thread::sleep(Duration::from_secs(round as u64 % 5));
        let unanswered = plane.stage("the owner's agent stops", |plane| {
            ensure!(plane.agent(&owner).stop()?.success(), "{owner} exited with an error");
            Ok(())
        })?;
        ensure!(unanswered < Duration::from_millis(900), "unanswered for {unanswered:?}");
        plane.agent(&owner).restart()?;
        plane.agent(&owner).wait_ready()?;
    }
    Ok(())
}

#[test]
fn the_control_planes_address_outlasts_its_api_servers() -> Result<()> {
    // No agent finds an API server on its node at this port, so each would leave the Lease to the others.
    let settings = [("svc_enable", "false"), ("port", "6444"), ("vip_failoverdelay", "0")];
    ControlPlane::start(&settings)?.explain(|plane| {
        expect_link_rule(plane)?;
        nothing_moves(plane, ApiProxyMode::None, 2 * LEASE)?;
        owner_is_lost_during_an_outage(plane)?;
        rolling_update(plane, 3)
    })
}

/// Taking over a kept Lease would need its whole duration, which is longer than the test waits.
#[test]
fn the_address_follows_the_first_api_server_that_returns() -> Result<()> {
    let settings = [("svc_enable", "false"), ("vip_leaseduration", "120")];
    ControlPlane::start(&settings)?.explain(|plane| {
        expect_link_rule(plane)?;
        plane.others("").iter().try_for_each(|node| plane.server(node).process().kill())?;
        std::thread::sleep(2 * LEASE);
        let owner = plane.lab.owner_of(VIPS[0])?;
        let first = plane.others(&owner).remove(0);
        plane.server(&first).restart()?;
        eventually(TIMEOUT, "the address at the API server", || {
            let owner = plane.lab.owner_of(VIPS[0])?;
            ensure!(owner == first, "{owner} has it");
            Ok(())
        })
    })
}

#[test]
fn slow_api_servers_move_nothing() -> Result<()> {
    ControlPlane::start(&[])?.explain(|plane| {
        expect_link_rule(plane)?;
        nothing_moves(plane, ApiProxyMode::Late(Duration::from_secs(20)), 12 * LEASE)
    })
}

#[test]
fn a_rolling_update_of_balancing_agents_hands_over_at_once() -> Result<()> {
    ControlPlane::start(&[("lb_enable", "true"), ("lb_port", "6443")])?
        .explain(|plane| rolling_update(plane, 10))
}
