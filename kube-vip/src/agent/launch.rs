//! Agent entry points for plain hosts and for Kubernetes.

use std::net::IpAddr;
use std::pin::pin;

use super::preload::Preload;
use super::signals::Signals;
use super::start::{self, Setup, UpgradeRole};
use super::upgrade::{Link, Predecessor};
use super::{kubernetes, waiting, witness};
use crate::config::{Config, Limits};
use crate::instance;
use crate::linux::run_dir;
use crate::settings::{Manager, ManagerOptions};
use crate::sources::file::{self, Origin};
use crate::sources::kubernetes::{
    exceeds_least_limits, keepalived_vip, least_limits, with_max_flows,
};
use crate::status::AgentSocket;

/// Runs on a plain host until SIGTERM or SIGINT, and leaves the host as it was found. With `keepOnExit` in the file, or
/// `keep_on_exit`, SIGTERM leaves the data plane to the next agent.
///
/// # Errors
/// Startup failed. The host is left unchanged.
pub async fn run_file(origin: Origin, config: Config, keep_on_exit: bool) -> anyhow::Result<()> {
    run_on_host(origin, config, keep_on_exit, UpgradeRole::NotUpgradable).await.map(drop)
}

/// Like [`run_file`], but takes part in `kube-vip upgrade`. `link_to_old_agent` is set if an upgrade has started this
/// process, as the successor of another agent.
///
/// Returns `Some` if this agent is replaced in turn, and so becomes a predecessor itself. The caller must then shut the
/// Tokio runtime down, and call [`Predecessor::run`] on a new one to finish the handover.
pub(crate) async fn run_upgradable(
    origin: Origin,
    config: Config,
    keep_on_exit: bool,
    link_to_old_agent: Option<Link>,
) -> anyhow::Result<Option<Predecessor>> {
    let upgrade_role = link_to_old_agent.map_or(UpgradeRole::First, UpgradeRole::Successor);
    run_on_host(origin, config, keep_on_exit, upgrade_role).await
}

/// Runs the agent from a configuration file. If the file makes this host a witness, which only votes in the quorum,
/// nothing else is started.
///
/// Returns `Some` if an upgrade has ended the agent: the part that must still hand over to the new process.
async fn run_on_host(
    origin: Origin,
    config: Config,
    keep_on_exit: bool,
    upgrade_role: UpgradeRole,
) -> anyhow::Result<Option<Predecessor>> {
    let mut signals = Signals::listen()?;
    let source = file::watch(origin, config);
    if let Some(quorum) = source.config.election.witness().cloned() {
        return witness::run(source, &quorum, &mut signals).await.map(|()| None);
    }

    let source = file::resolve_names(source).await;
    let setup =
        Setup { source, keep_on_exit, candidacy: None, discovery: None, cluster: None, api: None };
    start::run(setup, upgrade_role, &mut Preload::default(), &mut signals).await
}

/// Like [`run_file`], but as a replacement for kube-keepalived-vip, whose configuration it reads from the Kubernetes
/// API.
pub async fn run_keepalived_vip(
    manager: Manager,
    options: keepalived_vip::Options,
) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let api = kubernetes::api::access(&manager);

    // Wait for the first configuration. Meanwhile, report that the agent is starting.
    let source = tokio::select! {
        source = keepalived_vip::follow(manager.clone(), options, &api) => source?,
        () = waiting::serve(None, &manager) => return Ok(()),
        _ = signals.end() => return Ok(()),
    };

    let setup = Setup {
        source,
        keep_on_exit: manager.keeps_data_plane,
        candidacy: None,
        discovery: None,
        cluster: None,
        api: Some(api),
    };
    start::run(setup, UpgradeRole::NotUpgradable, &mut Preload::default(), &mut signals)
        .await
        .map(drop)
}

/// Like [`run_file`], but for a Kubernetes node.
pub async fn run_manager(manager: Manager) -> anyhow::Result<()> {
    run_manager_with(manager, ManagerOptions::default()).await
}

/// Runs the agent on a Kubernetes node until SIGTERM or SIGINT, like [`run_manager`] but with `options` other than the
/// defaults.
pub async fn run_manager_with(manager: Manager, options: ManagerOptions) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let instance = instance::file_name(&manager.instance);

    // `Preload` loads the eBPF programs ahead of time. Creating it takes the instance lock, and so waits until any
    // other agent of this instance has exited.
    let mut preload = tokio::select! {
        preload = Preload::new(&instance, &manager) => preload,
        _ = signals.end() => return Ok(()),
    };

    // Connect to the cluster, and meanwhile tell status requests that the agent is starting. `start::run` binds the
    // control socket again, and reports any error.
    let socket = AgentSocket::bind(&run_dir(), &instance).await.ok();
    let join_result = tokio::select! {
        joined = join_and_preload(&manager, options, &mut preload) => joined.map(Some),
        _ = signals.end() => Ok(None),
        () = waiting::serve(socket.as_ref(), &manager) => Ok(None),
    };
    drop(socket);

    let result = match join_result {
        Ok(Some(setup)) => {
            start::run(setup, UpgradeRole::NotUpgradable, &mut preload, &mut signals)
                .await
                .map(drop)
        }
        // The agent was stopped before it had connected.
        Ok(None) => Ok(()),
        Err(error) => Err(error),
    };

    preload.discard().await;
    result
}

/// Connects to the cluster. To save time, the eBPF programs are loaded meanwhile, provided that the least limits, which
/// are the smallest map sizes, suffice for the cluster.
async fn join_and_preload(
    manager: &Manager,
    options: ManagerOptions,
    preload: &mut Preload,
) -> anyhow::Result<Setup> {
    let api = kubernetes::api::access(manager).with_installation(options.installation.clone());
    let server = kubernetes::saved::enable(api, manager).await;
    let preload_limits = with_max_flows(&least_limits(manager), options.max_flows);
    let mut joining = pin!(kubernetes::join(manager.clone(), options, server.clone()));

    // Find out how large the cluster is while the connection proceeds. Programs that were loaded with too small maps
    // would have to be loaded, and so verified by the kernel, a second time.
    let needs_larger_maps = tokio::select! {
        biased;
        needs_larger_maps = exceeds_least_limits(manager, &server) => needs_larger_maps,
        setup = &mut joining => return setup,
    };
    if !needs_larger_maps {
        let ipv6 = manager.control_plane.iter().flat_map(|plane| &plane.vips).any(IpAddr::is_ipv6);
        preload.start(&Limits { ipv6, ..preload_limits });
    }

    joining.await
}
