//! The active checks of `kube-vip doctor`. They read the host and the cluster and send probes, but change nothing.
//!
//! A running agent performs them itself, so that they see its namespaces, capabilities and credentials.

pub(super) mod cluster;
mod connection;
mod host;
mod host_ports;
mod installation;
pub(super) mod metallb;
pub(super) mod migration;
mod mtu;
mod network;
pub(super) mod network_policies;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::inspect;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

pub(crate) use self::connection::Examination;
use crate::config::Config;
use crate::connections::Monitor;
use crate::settings::Manager;
use crate::sources::links::Links;
use crate::status::{Code, Condition, HOST, Topic, UplinkStatus};

/// All checks run concurrently, and the command must end within 10 s.
const CHECK_TIMEOUT: Duration = Duration::from_secs(7);

/// What to examine.
pub(crate) struct Subject {
    pub(crate) config: Arc<Config>,
    pub(crate) links: Links,
    pub(crate) kubernetes: Option<(Manager, Access)>,
    /// `None` before installation.
    pub(crate) running: Option<Running>,
}

/// What only a running agent knows.
pub(crate) struct Running {
    pub(crate) owned: BTreeSet<IpAddr>,
    pub(crate) uplinks: Vec<UplinkStatus>,
    pub(crate) connections: Monitor,
    /// The addresses for which a peer should answer on the link.
    pub(crate) owned_elsewhere: BTreeSet<IpAddr>,
    /// The peers whose agents are connected.
    pub(crate) peers: BTreeSet<String>,
    /// The addresses from which their owner cannot send.
    pub(crate) blocked_replies: BTreeMap<IpAddr, Condition>,
}

type Check<'a> = BoxFuture<'a, anyhow::Result<Vec<Condition>>>;

/// Runs all of the doctor's checks, and returns their findings unsorted. Those that can wait or block run concurrently,
/// each with a timeout.
pub(crate) async fn examine(subject: Subject) -> Vec<Condition> {
    let subject = Arc::new(subject);
    let mut checks = host_checks(&subject);
    checks.extend(cluster_checks(&subject));

    let mut checks_with_timeout = Vec::new();
    for (topic, check) in checks {
        checks_with_timeout.push(run_with_timeout(topic, check));
    }

    let mut findings: Vec<_> = join_all(checks_with_timeout).await.into_iter().flatten().collect();
    findings.extend(host::settings(&subject));
    findings
}

/// The checks of this host and its network, not yet started, each with the topic under which a failure to run it is
/// reported. Some need a running agent, and others apply only before one is started.
fn host_checks(subject: &Arc<Subject>) -> Vec<(Topic, Check<'_>)> {
    let mut checks = vec![
        (Topic::ForeignProgram, host::foreign_xdp(subject).boxed()),
        (Topic::ForeignProgram, on_blocking_thread(subject, host::foreign_tc)),
        (Topic::DuplicateAddress, network::duplicates(subject).boxed()),
        (Topic::PeerPort, network::peer_ports(subject).map(Ok).boxed()),
        (Topic::Backend, network::backends(subject).map(Ok).boxed()),
        (Topic::Mtu, mtu::check(subject).map(Ok).boxed()),
    ];

    if let Some(running) = &subject.running {
        checks.push((Topic::Backend, connection::check(subject, running).boxed()));
        checks.push((Topic::Firewall, on_blocking_thread(subject, host_ports::check)));
    } else {
        // No agent runs yet. Check that the kernel accepts the eBPF programs, and look for firewall rules that balanced
        // traffic would bypass.
        let programs = on_blocking_thread(subject, |subject| {
            Ok(Vec::from_iter(installation::programs(subject)))
        });
        checks.push((Topic::Kernel, programs));
        checks.push((Topic::Firewall, on_blocking_thread(subject, installation::firewall)));
    }
    checks
}

/// The checks of the Kubernetes cluster, not yet started, each with the topic under which a failure to run it is
/// reported. There are none outside Kubernetes.
fn cluster_checks(subject: &Subject) -> Vec<(Topic, Check<'_>)> {
    let Some((manager, access)) = &subject.kubernetes else { return Vec::new() };
    let is_running = subject.running.is_some();

    let mut checks = vec![
        (Topic::Api, cluster::check(manager, access, &subject.config, is_running).boxed()),
        (Topic::Certificate, cluster::certificate(manager, &subject.config).boxed()),
    ];

    let Some(services) = &manager.services else { return checks };
    if !is_running {
        checks.push((Topic::Service, migration::check(services, access).boxed()));
    }
    if let Some(namespace) = &services.metallb {
        checks.push((Topic::OtherBalancer, metallb::check(namespace, access, is_running).boxed()));
    }
    checks
}

/// Wraps a check that needs a thread of its own.
fn on_blocking_thread(
    subject: &Arc<Subject>,
    check: fn(&Subject) -> anyhow::Result<Vec<Condition>>,
) -> Check<'_> {
    let subject = Arc::clone(subject);
    async move { spawn_blocking(move || check(&subject)).await? }.boxed()
}

/// Runs a check. Its error or timeout becomes a finding.
async fn run_with_timeout(topic: Topic, check: Check<'_>) -> Vec<Condition> {
    let error = match timeout(CHECK_TIMEOUT, check).await {
        Ok(Ok(findings)) => return findings,
        Ok(Err(error)) => error,
        Err(_) => anyhow::anyhow!("timed out"),
    };

    let remedy = if inspect::is_forbidden(error.as_ref()) {
        "run this on a node, with an administrator's KUBECONFIG"
    } else {
        "fix the problems above, and run this again; it needs root"
    };
    let message = format!("not checked: {}", inspect::describe(error.as_ref()));
    vec![Code::NotChecked.condition(HOST, message, remedy).under(topic)]
}
