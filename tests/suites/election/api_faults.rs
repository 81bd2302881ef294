//! Under API faults and edited objects a VIP has at most one owner, and regains one as soon as possible.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{ApiProxyMode, ControlPlane, LEASE, VIPS, eventually, who_has};

const TIMEOUT: Duration = Duration::from_secs(60);

/// The agents' `vip_leaseduration`.
const LEASE_DURATION: Duration = Duration::from_secs(5);

/// An API outage too short for the holder to lose its Lease.
const SHORT_OUTAGE: Duration = Duration::from_millis(2500);

/// A response delay beyond every request timeout.
const LATE: ApiProxyMode = ApiProxyMode::Late(Duration::from_secs(5));

const FAULTS: [ApiProxyMode; 7] = [
    LATE,
    ApiProxyMode::Status(500),
    ApiProxyMode::Status(429),
    ApiProxyMode::Status(409),
    ApiProxyMode::Status(410),
    ApiProxyMode::Status(403),
    ApiProxyMode::None,
];

const BALANCED: [(&str, &str); 2] = [("lb_enable", "true"), ("lb_port", "6443")];

#[test]
fn api_server_faults_cause_only_bounded_vip_outages() -> Result<()> {
    ControlPlane::start(&[])?.explain(|plane| {
        plane.stage("kubectl to the owner's API server", |plane| {
            plane.expect_kubectl_everywhere()
        })?;
        for answers in FAULTS {
            let name = format!("{answers:?} for a moment, for all");
            let unanswered = plane.stage(&name, |plane| short_api_fault(plane, answers))?;
            ensure!(unanswered < Duration::from_secs(1), "{name}: {unanswered:?}");
        }
        for answers in FAULTS.into_iter().filter(|answers| *answers != LATE) {
            let name = format!("{answers:?} for the owner");
            plane.stage(&name, |plane| for_the_owner(plane, answers))?;
        }
        plane.stage("late answers for long, for all", |plane| {
            let owner = plane.owner()?;
            plane.set_gates(LATE);
            std::thread::sleep(3 * LEASE_DURATION);
            ensure!(plane.owner()? == owner, "the watch shows that it renews its Lease");
            plane.set_gates(ApiProxyMode::True);
            Ok(())
        })?;
        plane.stage("no answers for long, for all", long_api_outage)?;
        plane.stage("SIGTERM without an API", shutdown_during_api_outage)?;
        Ok(())
    })
}

fn short_api_fault(plane: &mut ControlPlane, answers: ApiProxyMode) -> Result<()> {
    let owner = plane.owner()?;
    plane.set_gates(answers);
    std::thread::sleep(SHORT_OUTAGE);
    plane.set_gates(ApiProxyMode::True);
    // Wait long enough for a lost Lease to become visible.
    std::thread::sleep(LEASE_DURATION);
    ensure!(plane.owner()? == owner, "{owner} has lost it");
    Ok(())
}

fn for_the_owner(plane: &mut ControlPlane, answers: ApiProxyMode) -> Result<()> {
    let old = plane.owner()?;
    plane.gate(&old).set(answers);
    plane.owner_other_than(&old)?;
    plane.gate(&old).set(ApiProxyMode::True);
    plane.agent(&old).wait_until("it knows the owner", |status| {
        status["vips"][0]["owner"].as_str().is_some_and(|owner| owner != old)
    })?;
    Ok(())
}

/// `KUBE_VIP_API_AWAY` sets the duration of the API outage in seconds.
fn long_api_outage(plane: &mut ControlPlane) -> Result<()> {
    let away = std::env::var("KUBE_VIP_API_AWAY").ok().and_then(|text| text.parse().ok());
    let away = away.map_or(4 * LEASE_DURATION, Duration::from_secs);
    let owner = plane.owner()?;
    plane.set_gates(ApiProxyMode::None);
    std::thread::sleep(away);
    ensure!(plane.lab.owner_of(VIPS[0])? == owner, "{owner} has not kept the address");
    plane.set_gates(ApiProxyMode::True);
    ensure!(plane.owner()? == owner, "the address has moved from {owner}");
    Ok(())
}

fn shutdown_during_api_outage(plane: &mut ControlPlane) -> Result<()> {
    let owner = plane.owner()?;
    let other = plane.others(&owner).remove(0);
    for name in [&other, &owner] {
        plane.gate(name).set(ApiProxyMode::None);
        ensure!(plane.agent(name).stop()?.success(), "{name} exited with an error");
        plane.expect_as_found(name)?;
        // Stop the agent again before its first API response.
        plane.agent(name).restart()?;
        plane.agent(name).wait_ready()?;
        ensure!(
            plane.agent(name).stop()?.success(),
            "{name} exited with an error before it had an answer"
        );
        plane.expect_as_found(name)?;
        plane.gate(name).set(ApiProxyMode::True);
        plane.agent(name).restart()?;
    }
    plane.owner_other_than(&owner).map(drop)
}

#[test]
fn edited_api_objects_leave_one_owner() -> Result<()> {
    ControlPlane::start(&BALANCED)?.explain(|plane| {
        plane.stage("the Lease is deleted", the_lease_is_deleted)?;
        plane.stage("a stranger takes the Lease", foreign_lease_holder)?;
        plane.stage("the Lease is edited to nonsense", malformed_lease)?;
        plane.stage("the token is another one", token_rotation)?;
        plane.stage("too few rights", missing_permissions)?;
        plane.stage("etcd knows less than before", etcd_is_restored)?;
        Ok(())
    })
}

#[test]
fn edited_objects_leave_one_owner_without_bpf() -> Result<()> {
    lab::without_bpf(edited_api_objects_leave_one_owner)
}

fn the_lease_is_deleted(plane: &mut ControlPlane) -> Result<()> {
    let owner = plane.owner()?;
    plane.administer(&["-n", "kube-system", "delete", "lease", LEASE])?;
    ensure!(plane.owner()? == owner, "{owner} should have recreated the Lease");
    Ok(())
}

fn edit(plane: &ControlPlane, spec: &str) -> Result<()> {
    let patch = format!(r#"{{"spec":{spec}}}"#);
    let words = ["-n", "kube-system", "patch", "lease", LEASE, "--type=merge", "-p", &patch];
    plane.administer(&words).map(drop)
}

fn foreign_lease_holder(plane: &mut ControlPlane) -> Result<()> {
    plane.owner()?;
    let started = Instant::now();
    edit(plane, r#"{"holderIdentity":"stranger","leaseDurationSeconds":5}"#)?;
    eventually(TIMEOUT, "nobody answers beside the stranger", || {
        ensure!(who_has(plane.lab.host("c1"), VIPS[0])?.is_empty(), "there is an answer");
        Ok(())
    })?;
    plane.owner()?;
    let waited = started.elapsed();
    ensure!(waited >= LEASE_DURATION, "taken from the stranger after {waited:?}");
    Ok(())
}

/// Uses only values that pass API validation, which rejects negative numbers.
fn malformed_lease(plane: &mut ControlPlane) -> Result<()> {
    for spec in [
        "null",
        r#"{"holderIdentity":"","leaseDurationSeconds":null,"renewTime":null,"acquireTime":null}"#,
        r#"{"holderIdentity":null,"leaseTransitions":2147483647}"#,
        r#"{"renewTime":"9999-01-01T00:00:00.000000Z","acquireTime":"0001-01-01T00:00:00.000000Z"}"#,
        r#"{"leaseDurationSeconds":2147483647}"#,
    ] {
        edit(plane, spec)?;
        std::thread::sleep(Duration::from_secs(1));
        plane.owner()?;
    }
    Ok(())
}

fn token_rotation(plane: &mut ControlPlane) -> Result<()> {
    let owner = plane.owner()?;
    plane.give_token("second")?;
    plane.ask(|server| server.revoke("first"))?;
    // API servers cache token authentication for ten seconds.
    std::thread::sleep(Duration::from_secs(10) + 2 * LEASE_DURATION);
    ensure!(plane.owner()? == owner, "{owner} has not read its new token in time");
    Ok(())
}

fn missing_permissions(plane: &mut ControlPlane) -> Result<()> {
    let rights = plane.rights()?;
    let without = |resource: &str| rights.replace(&format!("  - {resource}\n"), "  - others\n");
    let owner = plane.owner()?;

    // Without permission to list Nodes, an agent still holds the VIP and uses its local API server.
    plane.grant(&without("nodes"))?;
    // A killed agent would leave saved Nodes, which make a stale view.
    ensure!(plane.agent(&owner).stop()?.success(), "{owner} exited with an error");
    plane.agent(&owner).restart()?;
    plane.agent(&owner).wait_ready()?;
    let other = plane.owner()?;
    eventually(TIMEOUT, "the log names verb and resource", || {
        let log = plane.agent(&owner).log();
        ensure!(log.contains(r#"cannot list resource "nodes""#), "not in the log");
        Ok(())
    })?;
    plane.grant(&rights)?;
    eventually(TIMEOUT, "all API servers are reached", || {
        let reached = plane.reached()?;
        ensure!(reached.len() == 3, "{reached:?}");
        Ok(())
    })?;

    plane.grant(&without("leases"))?;
    eventually(TIMEOUT, "the log names verb and resource", || {
        let log = plane.agent(&other).log();
        ensure!(log.contains(r#"cannot update resource "leases""#), "not in the log");
        Ok(())
    })?;
    plane.grant(&rights)?;
    plane.owner().map(drop)
}

/// Resource versions go backwards. Kubernetes requires restarting the API servers, but agents must recover unaided.
fn etcd_is_restored(plane: &mut ControlPlane) -> Result<()> {
    plane.etcd().back_up()?;
    // Let renewals advance the resource version well beyond the backup.
    std::thread::sleep(2 * LEASE_DURATION);
    plane.etcd().restore()?;
    plane.restart_servers()?;
    let owner = plane.owner()?;
    let tired = plane.others(&owner).remove(0);
    plane.ask(|server| server.set_ready(&tired, false))?;
    eventually(TIMEOUT, "agents hear of nodes again", || {
        let reached = plane.reached()?;
        ensure!(!reached.contains(&tired), "{reached:?}");
        Ok(())
    })?;
    plane.ask(|server| server.set_ready(&tired, true))
}
