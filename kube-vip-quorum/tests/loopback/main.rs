//! Integration tests of real nodes on loopback, with openraft, TCP and state files.

mod chaos;
mod hosts;
mod proxy;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use hosts::{Hosts, TEST_TIMEOUT, vip};
use kube_vip_quorum::messaging::Receiver;
use kube_vip_quorum::node::{
    self, AdminCommand, AdminError, Bootstrap, BootstrapProbe, Role, StartError,
};
use kube_vip_quorum::readiness::CheckResult;
use kube_vip_quorum::time::{Clock, SystemClock};
use kube_vip_quorum::transport::{CallError, Protection, ResponseFuture, Secret, Secrets};
use tokio::time::{Instant, sleep, timeout};

/// Number of failovers per test, from `KUBE_VIP_LOOPBACK_ROUNDS`.
fn rounds() -> usize {
    let rounds = std::env::var("KUBE_VIP_LOOPBACK_ROUNDS");
    rounds.map_or(5, |rounds| rounds.parse().expect("KUBE_VIP_LOOPBACK_ROUNDS: a number"))
}

fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hosts_find_each_other_and_share_the_vips() {
    let mut hosts = Hosts::new(3, 6);
    hosts.start_all().await;
    hosts.settled(3).await;
    let owners: BTreeSet<_> = (1..=6).filter_map(|n| hosts.kernels.owner(vip(n))).collect();
    // VIPs are not rebalanced when a host joins, so one host may own all.
    assert!(!owners.is_empty());
    let clusters: BTreeSet<_> =
        hosts.running().iter().map(|name| hosts.standing(name).cluster).collect();
    assert_eq!(clusters.len(), 1);
    let leader = hosts.leader().unwrap();
    for name in hosts.running() {
        hosts.until("without trouble", |it| it.standing(&name).trouble.is_none()).await;
        let status = hosts.standing(&name);
        assert_eq!(status.leader, Some(leader.clone()));
        assert_eq!(status.learners().count(), 0);
        assert_eq!((status.differing, status.strangers), (vec![], vec![] as Vec<String>));
    }
}

/// Responds with its own name, the sender's name and the message.
struct Parrot(&'static str);

impl Receiver for Parrot {
    fn receive(&self, from: &str, body: Vec<u8>) -> ResponseFuture {
        let answer = format!("{} hears {from}: {}", self.0, String::from_utf8_lossy(&body));
        Box::pin(async move { Some(answer.into_bytes()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn application_messages_are_delivered_between_hosts() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    for name in ["n2", "n3"] {
        hosts.node(name).set_receiver(Arc::new(Parrot(name)));
    }
    let post = hosts.node("n1").post();
    hosts.until("all known", |_| post.hosts().len() == 2).await;
    for (number, name) in post.hosts() {
        let answer = post.send(number, b"hello".to_vec(), TEST_TIMEOUT).await.unwrap();
        assert_eq!(String::from_utf8(answer).unwrap(), format!("{name} hears n1: hello"));
    }
    // Send to a host without a receiver, then to an unknown node.
    let post = hosts.node("n2").post();
    let (n1, _) = post.hosts().into_iter().find(|(_, name)| name == "n1").unwrap();
    let within = Duration::from_millis(300);
    assert_eq!(post.send(n1, vec![], within).await, Err(CallError::Timeout(within)));
    assert_eq!(post.send(1, vec![], within).await, Err(CallError::Broken));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_leader_that_owns_a_vip_is_replaced_after_its_grant_expires() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let mut outages = Vec::new();
    for _ in 0..rounds() {
        let leader = hosts.leader().unwrap();
        let order = AdminCommand::Move { vip: vip(1), host: leader.clone() };
        hosts.node(&leader).order(order).await.unwrap();
        hosts.until("moved", |it| it.kernels.owner(vip(1)).as_ref() == Some(&leader)).await;
        sleep(Duration::from_millis(300)).await;
        let lost = SystemClock.now();
        hosts.kill(&leader).await;
        let other = |it: &Hosts| it.kernels.owner(vip(1)).filter(|owner| *owner != leader);
        hosts.until("another owner", |it| other(it).is_some()).await;
        let owner = other(&hosts).unwrap();
        let since = hosts.kernels.since(&owner, vip(1));
        assert!(since >= hosts.kernels.until(&leader, vip(1)), "not before the old grant's end");
        outages.push(since.since(lost));
        hosts.start(&leader).await;
        hosts.settled(3).await;
        hosts
            .until("a leader all follow", |it| {
                it.running().iter().all(|name| it.standing(name).leader == it.leader())
            })
            .await;
    }
    outages.sort_unstable();
    println!("leader and owner lost: outages {outages:?}");
    assert!(percentile(&outages, 50) < Duration::from_millis(1500), "{outages:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_stop_hands_over_at_once() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let mut gaps = Vec::new();
    for _ in 0..rounds() {
        let leader = hosts.leader().unwrap();
        let order = AdminCommand::Move { vip: vip(1), host: leader.clone() };
        hosts.node(&leader).order(order).await.unwrap();
        hosts.until("moved", |it| it.kernels.owner(vip(1)).as_ref() == Some(&leader)).await;
        let node = hosts.take(&leader);
        let stopping = tokio::spawn(node.stop());
        let mut silent = None;
        let mut gap = Duration::ZERO;
        hosts
            .until("handed over", |it| {
                let now = SystemClock.now();
                match it.kernels.owner(vip(1)) {
                    None => {
                        silent.get_or_insert(now);
                        false
                    }
                    Some(owner) if owner != leader => {
                        gap = silent.map_or(Duration::ZERO, |silent| now.since(silent));
                        true
                    }
                    Some(_) => false,
                }
            })
            .await;
        gaps.push(gap);
        timeout(TEST_TIMEOUT, stopping).await.unwrap().unwrap();
        // Leadership was transferred, so the election does not wait for a lease to expire.
        hosts.until("another leader", |it| it.leader().is_some()).await;
        hosts.start(&leader).await;
        hosts.settled(3).await;
    }
    gaps.sort_unstable();
    println!("planned stop: VIP without owner for {gaps:?}");
    assert!(percentile(&gaps, 50) < Duration::from_millis(150), "{gaps:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_commands_work_on_any_host() {
    let mut hosts = Hosts::new(3, 2);
    hosts.start_all().await;
    hosts.settled(3).await;
    for name in hosts.running() {
        for to in ["n1", "n2", "n3"] {
            let order = AdminCommand::Move { vip: vip(2), host: to.to_owned() };
            hosts.node(&name).order(order).await.unwrap();
            hosts.until("moved", |it| it.kernels.owner(vip(2)).as_deref() == Some(to)).await;
        }
    }
    let drain = |drained| AdminCommand::Drain { host: "n3".to_owned(), drained };
    hosts.node("n1").order(drain(true)).await.unwrap();
    hosts.until("drained", |it| it.kernels.owner(vip(2)).is_some_and(|it| it != "n3")).await;
    let order = AdminCommand::Move { vip: vip(2), host: "n3".to_owned() };
    let refused = hosts.node("n2").order(order).await.unwrap_err();
    assert!(refused.to_string().contains("\"n3\" cannot hold a VIP now"), "{refused}");
    let order = AdminCommand::Drain { host: "n9".to_owned(), drained: true };
    let refused = hosts.node("n2").order(order).await.unwrap_err();
    assert_eq!(
        refused,
        AdminError::Refused("unknown host \"n9\"; the members are n1, n2, n3".to_owned())
    );
}

/// A restarted host has applied no log entry yet, so it misses its own record and describes itself again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_host_stays_drained_when_all_hosts_restart() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;

    let node = hosts.node("n3").id();
    let host = hosts.node("n3").applied().borrow().cluster.hosts[&node].clone();
    let drain = AdminCommand::Drain { host: "n3".to_owned(), drained: true };
    hosts.node("n1").order(drain).await.unwrap();

    for _ in 0..5 {
        for name in hosts.running() {
            hosts.kill(&name).await;
        }
        hosts.start_all().await;

        // Each command is retried at its own pace, so one of them arrives just after the election.
        let mut commands = Vec::new();
        for delay in 0..50 {
            let describe = AdminCommand::Describe { node, host: host.clone() };
            let n3 = hosts.node("n3");
            commands.push(async move {
                sleep(Duration::from_millis(delay)).await;
                n3.order(describe).await
            });
        }
        join_all(commands).await;

        hosts.settled(3).await;
        assert!(hosts.node("n3").applied().borrow().cluster.hosts[&node].drained);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_missing_from_the_host_list_is_added_again() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let leader = hosts.leader().unwrap();
    let mut followers = hosts.running().into_iter().filter(|name| *name != leader);
    let (lost, other) = (followers.next().unwrap(), followers.next().unwrap());
    // Erase one follower's record by giving its name to the other. A record is also missing when the bootstrap host
    // loses leadership immediately.
    let (id, applied) = (hosts.node(&lost).id(), hosts.node(&leader).applied());
    let host = applied.borrow().cluster.hosts[&id].clone();
    let order = AdminCommand::Describe { node: hosts.node(&other).id(), host };
    hosts.node(&leader).order(order).await.unwrap();
    hosts
        .until("three hosts in the list", |it| {
            let cluster = Arc::clone(&applied.borrow().cluster);
            it.running().iter().all(|name| {
                cluster.hosts.get(&it.node(name).id()).is_some_and(|host| host.name == *name)
            })
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_hosts_exclude_a_backend_by_majority_under_any_leader() {
    const BACKEND: &str = "tcp://10.1.0.1:80";
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let see = |hosts: &Hosts, name: &str, result| {
        hosts.node(name).set_sights(&[(BACKEND.to_owned(), result)].into());
    };
    let is_out = |hosts: &Hosts| -> BTreeSet<bool> {
        let out =
            |name: &String| hosts.node(name).applied().borrow().cluster.unready.contains(BACKEND);
        hosts.running().iter().map(out).collect()
    };
    for name in ["n1", "n2", "n3"] {
        hosts.until("agreeing", |it| it.standing(name).agreeing).await;
        see(&hosts, name, CheckResult::Up);
    }
    see(&hosts, "n1", CheckResult::Down);
    sleep(Duration::from_millis(500)).await;
    assert_eq!(is_out(&hosts), [false].into(), "one host alone changes nothing");
    see(&hosts, "n2", CheckResult::Down);
    hosts.until("left out", |it| is_out(it) == [true].into()).await;
    see(&hosts, "n3", CheckResult::Down);

    let leader = hosts.leader().unwrap();
    hosts.kill(&leader).await;
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(1) || hosts.leader().is_none() {
        assert_eq!(is_out(&hosts), [true].into(), "forgotten after {:?}", began.elapsed());
        sleep(Duration::from_millis(1)).await;
    }
    for name in hosts.running() {
        see(&hosts, &name, CheckResult::Up);
    }
    hosts.until("taken in again", |it| is_out(it) == [false].into()).await;

    // Without a majority, the last host cannot change the shared readiness.
    let rest = hosts.running();
    hosts.kill(&rest[0]).await;
    see(&hosts, &rest[1], CheckResult::Down);
    hosts.until("on its own", |it| !it.standing(&rest[1]).agreeing).await;
    assert_eq!(is_out(&hosts), [false].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ineligible_host_releases_its_vip() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let owner = hosts.kernels.owner(vip(1)).unwrap();
    hosts.node(&owner).set_eligible(false);
    hosts.until("moved", |it| it.kernels.owner(vip(1)).is_some_and(|it| it != owner)).await;
    assert!(hosts.standing(&owner).holding.is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_survives_the_restart_of_all_hosts() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let cluster = hosts.standing("n1").cluster;
    let epoch = hosts.node("n1").applied().borrow().cluster.epoch;
    for name in hosts.running() {
        hosts.kill(&name).await;
    }
    hosts.until("silent", |it| it.kernels.owner(vip(1)).is_none()).await;
    hosts.start_all().await;
    hosts.settled(3).await;
    assert_eq!(hosts.standing("n1").cluster, cluster);
    hosts.until("applied", |it| it.node("n1").applied().borrow().cluster.epoch >= epoch).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_that_lost_its_disk_rejoins_with_a_new_id() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    // n1 may bootstrap, but must join the existing cluster even with an empty disk.
    for name in ["n3", "n1"] {
        let old = hosts.node(name).id();
        let cluster = hosts.standing(name).cluster;
        hosts.kill(name).await;
        hosts.lose_disk(name);
        hosts.start(name).await;
        let new = hosts.node(name).id();
        assert_ne!(old, new);
        hosts.until("a voter again", |it| it.standing(name).role >= Role::Voter).await;
        hosts.settled(3).await;
        assert_eq!(hosts.standing(name).cluster, cluster);
        let agreed = Arc::clone(&hosts.node(name).applied().borrow().cluster);
        assert!(agreed.hosts.contains_key(&new) && !agreed.hosts.contains_key(&old));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_another_secret_is_refused_with_the_cause() {
    let mut hosts = Hosts::new(3, 1);
    hosts.settings("n3").protection = Protection::Secret(Secret::random().unwrap().into());
    hosts.start_all().await;
    hosts
        .until("outside", |it| {
            it.standing("n3").trouble.is_some_and(|why| why.contains("does not know the secret"))
        })
        .await;
    hosts.until("two voters", |it| it.standing("n1").voters().eq(["n1", "n2"])).await;
    assert_eq!(hosts.standing("n3").role, Role::Outside);
    assert!(hosts.node("n1").refused() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_host_with_another_lease_is_refused_with_the_cause() {
    let mut hosts = Hosts::new(2, 1);
    hosts.settings("n2").timing.lease = Duration::from_secs(1);
    hosts.start_all().await;
    hosts
        .until("outside", |it| {
            let error = it.standing("n2").trouble;
            error.is_some_and(|why| why.contains("n1 has a lease of 180ms, but this host has 1s"))
        })
        .await;
    assert_eq!(hosts.standing("n2").role, Role::Outside);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn minority_owns_nothing() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let leader = hosts.leader().unwrap();
    for name in hosts.running().into_iter().filter(|name| *name != leader) {
        hosts.kill(&name).await;
    }
    hosts.until("silent", |it| it.kernels.owner(vip(1)).is_none()).await;
    for _ in 0..100 {
        sleep(Duration::from_millis(5)).await;
        assert_eq!(hosts.kernels.owner(vip(1)), None);
    }
    let error =
        hosts.node(&leader).order(AdminCommand::Drain { host: "n1".to_owned(), drained: true });
    let error = timeout(Duration::from_secs(2), error).await;
    assert!(!matches!(error, Ok(Ok(()))), "nothing is agreed without a majority");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_host_rejoins_only_when_admitted() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let leader = hosts.leader().unwrap();
    let removed = hosts.running().into_iter().find(|name| *name != leader).unwrap();
    hosts.node(&leader).order(AdminCommand::Remove { host: removed.clone() }).await.unwrap();
    hosts.until("two voters", |it| it.standing(&leader).voters().count() == 2).await;
    hosts
        .until("owned by one that stayed", |it| {
            it.kernels.owner(vip(1)).is_some_and(|owner| owner != removed)
        })
        .await;
    hosts
        .until("outside", |it| {
            it.standing(&removed).trouble.is_some_and(|why| why.contains("kube-vip peers add"))
        })
        .await;
    // The removed host still has the secret and knows the leader, but must not readmit itself.
    let itself = AdminCommand::Admit { host: removed.clone() };
    let error = hosts.node(&removed).order(itself).await.unwrap_err().to_string();
    assert!(error.contains("not a cluster member") || error.contains("no leader"), "{error}");
    assert_eq!(hosts.standing(&leader).voters().count(), 2);
    hosts.node(&leader).order(AdminCommand::Admit { host: removed.clone() }).await.unwrap();
    hosts.settled(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secret_rotation_causes_no_interruption() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let names = hosts.running();
    let (term, owner) = (hosts.standing("n1").term, hosts.kernels.owner(vip(1)));
    let seed = hosts.standing("n1").seed;
    let old = hosts.keyring("n1").secrets();
    let new = Secret::random().unwrap();
    let both: Secrets = format!("{} {}", new.text(), old.oldest().text()).parse().unwrap();
    let stays = |hosts: &Hosts, step: &str| {
        for name in &names {
            let status = hosts.standing(name);
            let is = (status.term, status.voters().count(), status.seed);
            assert_eq!(is, (term, 3, seed), "{step}: {name}");
            assert_eq!(hosts.kernels.owner(vip(1)), owner, "{step}: {name}");
        }
    };
    for secrets in [both, new.clone().into()] {
        for name in &names {
            assert!(hosts.keyring(name).set(secrets.clone()));
            let until = Instant::now() + Duration::from_millis(500);
            while Instant::now() < until {
                stays(&hosts, name);
                sleep(Duration::from_millis(1)).await;
            }
        }
    }
    // A host that starts with only the new secret gets the hash seed from the leader.
    let follower = names.iter().find(|name| Some(*name) != hosts.leader().as_ref()).unwrap();
    hosts.kill(follower).await;
    hosts.settings(follower).protection = Protection::Secret(new.into());
    assert_ne!(Some(hosts.keyring(follower).seed()), seed);
    hosts.start(follower).await;
    hosts.node(follower).catch_up(TEST_TIMEOUT).await;
    assert_eq!(Some(hosts.keyring(follower).seed()), seed);
    // A host with only the old secret cannot join.
    hosts.kill(follower).await;
    hosts.settings(follower).protection = Protection::Secret(old.into());
    hosts.start(follower).await;
    let is_refused = |why: String| why.contains("does not know the secret");
    hosts.until("outside", |it| it.standing(follower).trouble.is_some_and(is_refused)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_host_joins_once_it_is_configured_as_a_peer() {
    let mut hosts = Hosts::new(4, 1);
    let fourth = hosts.settings("n4").peers.clone();
    let known = |peers: &[node::Peer]| -> Vec<_> {
        peers.iter().filter(|peer| peer.name != "n4").cloned().collect()
    };
    for name in ["n1", "n2", "n3"] {
        let peers = &mut hosts.settings(name).peers;
        *peers = known(peers);
        hosts.start(name).await;
    }
    hosts.start("n4").await;
    hosts
        .until("outside", |it| {
            it.standing("n4").trouble.is_some_and(|why| why.contains("kube-vip peers add n4"))
        })
        .await;
    let n4 = node::Peer { name: "n4".to_owned(), addresses: vec![hosts.node("n4").address()] };
    for name in ["n1", "n2", "n3"] {
        let mut peers: Vec<_> = fourth.iter().filter(|peer| peer.name != name).cloned().collect();
        peers.push(n4.clone());
        hosts.node(name).set_peers(peers);
    }
    hosts.settled(4).await;
    hosts.until("named by all", |it| it.standing("n1").strangers.is_empty()).await;
    for name in ["n1", "n2", "n3"] {
        hosts.node(name).set_peers(known(&fourth));
    }
    hosts.until("taken note of", |it| it.standing("n1").strangers == ["n4"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn startup_fails_if_the_listen_address_is_in_use() {
    let mut hosts = Hosts::new(2, 1);
    hosts.start("n1").await;
    hosts.settings("n2").listen = hosts.node("n1").address();
    let error = hosts.try_start("n2").await.unwrap_err();
    assert!(matches!(error, StartError::Listen { .. }), "{error}");
    assert!(error.to_string().contains("`localPeer` must name an address of this host"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_host_is_not_retired_and_a_silent_one_may_rejoin() {
    let mut hosts = Hosts::new(3, 1);
    hosts.start_all().await;
    hosts.settled(3).await;
    let leader = hosts.leader().unwrap();
    let other = hosts.running().into_iter().find(|name| *name != leader).unwrap();
    let retire = AdminCommand::Retire { host: other.clone() };
    let refused = hosts.node(&leader).order(retire.clone()).await.unwrap_err();
    assert!(refused.to_string().contains("is still active"), "{refused}");
    // Its last requests reach the leader after the command.
    let stopping = hosts.take(&other);
    let stop = async {
        sleep(Duration::from_millis(300)).await;
        stopping.abort().await;
    };
    tokio::join!(hosts.node(&leader).order(retire), stop).0.unwrap();
    hosts.until("two voters", |it| it.standing(&leader).voters().count() == 2).await;
    hosts.start(&other).await;
    hosts.settled(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_cluster_is_bootstrapped_while_a_vip_has_an_owner() {
    let mut hosts = Hosts::new(2, 1);
    let owned = Arc::new(AtomicBool::new(true));
    let asked = Arc::clone(&owned);
    hosts.settings("n1").lookout = BootstrapProbe::new(move || {
        let result = asked.load(Ordering::Relaxed).then(|| "02:.. answers".to_owned());
        Box::pin(async move { result })
    });
    hosts.start("n1").await;
    hosts
        .until("waiting", |it| {
            it.standing("n1").trouble.is_some_and(|why| why.contains("02:.. answers"))
        })
        .await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(hosts.standing("n1").cluster, None);
    owned.store(false, Ordering::Relaxed);
    hosts.start("n2").await;
    hosts.settled(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanimous_bootstrap_waits_for_all_hosts() {
    let mut hosts = Hosts::new(3, 1);
    hosts.settings("n1").bootstrap = Bootstrap::AllAgree;
    hosts.start("n1").await;
    hosts.start("n2").await;
    sleep(Duration::from_secs(2)).await;
    assert_eq!(hosts.standing("n1").cluster, None);
    hosts.start("n3").await;
    hosts.settled(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_member_cluster_merges_only_into_one_that_owns_a_vip() {
    let mut hosts = Hosts::new(2, 2);
    let owned = Arc::new(AtomicBool::new(false));
    let asked = Arc::clone(&owned);
    let peers = [hosts.settings("n1").peers.clone(), hosts.settings("n2").peers.clone()];
    for (name, own) in [("n1", vip(1)), ("n2", vip(2))] {
        let settings = hosts.settings(name);
        settings.bootstrap = Bootstrap::Told;
        settings.peers.clear();
        // Use separate VIPs, because the harness rejects two owners of one VIP.
        settings.vips.retain(|vip, _| *vip == own);
        hosts.start(name).await;
    }
    hosts.until("two clusters", |it| (1..=2).all(|n| it.kernels.owner(vip(n)).is_some())).await;
    hosts
        .until("two leaders", |it| {
            ["n1", "n2"].iter().all(|name| it.standing(name).cluster.is_some())
        })
        .await;
    let [first, second] = ["n1", "n2"].map(|name| hosts.standing(name).cluster);
    assert_ne!(first, second);
    // n1 must not merge until it detects a VIP owner, since the other cluster may be stale.
    hosts.settings("n1").lookout = BootstrapProbe::new(move || {
        let result = asked.load(Ordering::Relaxed).then(|| "02:.. answers".to_owned());
        Box::pin(async move { result })
    });
    hosts.kill("n1").await;
    hosts.start("n1").await;
    hosts.node("n1").set_peers(peers[0].clone());
    hosts.node("n2").set_peers(peers[1].clone());
    sleep(Duration::from_secs(4)).await;
    assert!(!hosts.standing("n1").failed);
    owned.store(true, Ordering::Relaxed);
    let mut status = hosts.node("n1").standing();
    timeout(TEST_TIMEOUT, status.wait_for(|status| status.failed)).await.unwrap().unwrap();
    assert!(!hosts.settings("n1").directory.join("identity").exists());
    hosts.kill("n1").await;
    hosts.settings("n1").peers = peers[0].clone();
    hosts.start("n1").await;
    hosts.until("one cluster", |it| it.standing("n1").role >= Role::Voter).await;
    assert_eq!(hosts.standing("n1").cluster, second);
}
