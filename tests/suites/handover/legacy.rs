//! Owners that record no claims: Go kube-vip.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use lab::{Host, Launch, Services, eventually, program, responders, who_has};
use serde_json::json;

use super::{
    ADDRESSES, LEASE, NODES, TIMEOUT, addresses, cluster, create, expect_warning, holder, observed,
    owner, update,
};

fn path(variable: &str) -> Result<PathBuf> {
    std::env::var_os(variable).map(PathBuf::from).with_context(|| format!("{variable} is not set"))
}

/// Runs each program with the settings of Go's manifest, on n1 first so that it becomes the owner.
fn start(cluster: &mut Services, programs: [&Path; 3], svc_election: bool) -> Result<()> {
    NODES.iter().try_for_each(|node| cluster.agent(node).stop().map(drop))?;
    for (node, program) in NODES.into_iter().zip(programs) {
        update(cluster, node, program, svc_election)?;
        owner(cluster, &["n1"])?;
    }
    Ok(())
}

fn with_service() -> Result<Services> {
    let like_go = |launch: Launch| {
        launch
            .without_programs()
            .environment("vip_keeponexit", "false")
            .environment("vip_subnet", "32,128")
            .environment("address", "")
    };
    let mut cluster = cluster(like_go)?;
    cluster.run_pod("n1", "web")?;
    create(&cluster, "a", 80)?;
    owner(&cluster, &NODES)?;
    cluster.expect_ingress("a", &ADDRESSES)?;
    Ok(cluster)
}

fn upgrade_with_mode_change(old: &Path) -> Result<()> {
    with_service()?.explain(|cluster| {
        for svc_election in [true, false] {
            start(cluster, [old; 3], !svc_election)?;
            observed(cluster, |cluster| {
                update(cluster, "n2", &program()?, svc_election)?;
                expect_warning(cluster, "n2", "waiting for older agents")?;
                sleep(3 * LEASE);
                for node in ["n1", "n3"] {
                    update(cluster, node, &program()?, svc_election)?;
                    sleep(LEASE);
                    owner(cluster, &NODES)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs the path of Go kube-vip in KUBE_VIP_GO"]
fn a_migration_may_change_the_mode() -> Result<()> {
    upgrade_with_mode_change(&path("KUBE_VIP_GO")?)
}

#[test]
#[ignore = "needs the path of Go kube-vip in KUBE_VIP_GO"]
fn a_shared_address_has_one_owner_beside_go() -> Result<()> {
    let (go, ours) = (path("KUBE_VIP_GO")?, program()?);
    with_service()?.explain(|cluster| {
        create(cluster, "b", 81)?;
        for programs in [[&*ours, &go, &ours], [&go, &ours, &ours]] {
            start(cluster, programs, true)?;
            observed(cluster, |cluster| {
                sleep(2 * LEASE);
                holder(cluster, "b", &["n1"])?;
                cluster.agent("n1").stop()?;
                sleep(LEASE);
                owner(cluster, &["n2", "n3"]).map(drop)
            })?;
        }
        Ok(())
    })
}

/// Stands in for the tests above where no other program is available.
#[test]
fn an_unrecorded_lease_or_responder_delays_a_claim() -> Result<()> {
    let mut cluster = cluster(|launch| launch)?;
    cluster.run_pod("n1", "web")?;
    cluster.explain(|cluster| {
        let foreign = cluster.lab.host("x1").clone();
        let now = foreign.run(&["date", "-u", "+%FT%T.%6NZ"])?;
        cluster.admin.apply(&format!(
            "{{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {{name: plndr-svcs-lock, \
             namespace: kube-system}}, spec: {{holderIdentity: x1, leaseDurationSeconds: 300, renewTime: '{}'}}}}",
            now.trim()
        ))?;
        create(cluster, "a", 80)?;
        let node = holder(cluster, "a", &NODES)?;
        expect_warning(cluster, &node, "waiting for older agents")?;
        ensure!(who_has(cluster.lab.host("c1"), addresses()[0])?.is_empty());
        observed(cluster, |cluster| {
            ADDRESSES.iter().try_for_each(|it| foreign.shell(&format!("ip address add {it} dev eth0 nodad")).map(drop))?;
            cluster.admin.delete("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/plndr-svcs-lock")?;
            for (address, length) in ADDRESSES.into_iter().zip([32, 128]) {
                expect_warning(cluster, &node, &format!("{address} is in use: {}", foreign.mac()))?;
                foreign.shell(&format!("ip address del {address}/{length} dev eth0"))?;
            }
            owner(cluster, &[&node]).map(drop)
        })?;
        another_balancer_keeps_its_addresses(cluster)
    })
}

/// The addresses are only in the Service's status, so admission does not probe them.
fn another_balancer_keeps_its_addresses(cluster: &Services) -> Result<()> {
    const ADOPTED: [&str; 2] = ["10.77.0.111", "fd77::111"];
    const PRESENCE: Duration = Duration::from_secs(6);
    let speaker = cluster.lab.host("x1");
    let speak = || {
        let add = |it: &&str| speaker.shell(&format!("ip address add {it} dev eth0 nodad"));
        ADOPTED.iter().try_for_each(|it| add(it).map(drop))
    };
    let fall_silent = || {
        let [v4, v6] = ADOPTED;
        speaker.shell(&format!("ip address del {v4}/32 dev eth0; ip address del {v6}/128 dev eth0"))
    };
    let expect_answers = |expected: &[&Host]| {
        ADOPTED.iter().try_for_each(|address| {
            let answers = responders(cluster.lab.host("c1"), address.parse()?)?;
            ensure!(
                answers == expected.iter().map(|it| it.mac()).collect(),
                "{address}: {answers:?}"
            );
            Ok(())
        })
    };
    speak()?;
    cluster.serve("adopted", "web", "labels: {}")?;
    let status = json!({ "loadBalancer": { "ingress": ADOPTED.map(|it| json!({ "ip": it })) } });
    cluster.admin.set_status("/api/v1/namespaces/default/services/adopted", &status)?;
    let node = holder(cluster, "adopted", &NODES)?;
    let in_use = format!("{} is in use: {}", ADOPTED[0], speaker.mac());
    expect_warning(cluster, &node, &in_use)?;
    sleep(PRESENCE);

    let silent_since = Instant::now();
    fall_silent()?;
    eventually(TIMEOUT, "a takeover", || expect_answers(&[cluster.lab.host(&node)]))?;
    let silence = silent_since.elapsed();
    ensure!(silence > PRESENCE * 2 / 3, "taken after {silence:?} of silence");

    speak()?;
    eventually(TIMEOUT, "only the speaker's answers", || expect_answers(&[speaker]))?;
    expect_warning(cluster, &node, &in_use)?;
    expect_answers(&[speaker])
}
