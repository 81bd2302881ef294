//! Handles the commands for plain hosts: `server`, `reload`, `upgrade`, and `move` and `drain` under VRRP.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kube_vip_quorum::node::AdminCommand;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::{MutexGuard, mpsc};
use tokio::time::timeout;
use tracing::info;

use super::admin;
use super::state::State;
use super::status::{Reader, server_report};
use super::upgrade::{self, Upgrade};
use crate::config::vrrp;
use crate::election::vrrp::MoveOrder;
use crate::status::host::{HostCommand, HostResponse, Responder, ServerFilter, ServerMode};
use crate::text::quote;

/// A new file may have to wait for DNS.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

/// The kernel needs a few seconds of CPU time to verify the eBPF programs.
const IPV6_LOAD_TIMEOUT: Duration = Duration::from_secs(20);

/// Carries out a control socket command that concerns only this host, and sends the result to `responder`.
pub(super) async fn reply(
    reader: Reader,
    upgrades: Option<mpsc::Sender<Upgrade>>,
    command: HostCommand,
    responder: Responder,
) {
    let result = match command {
        HostCommand::Upgrade => return upgrade::begin(upgrades, responder).await,
        HostCommand::Servers => Ok(HostResponse::Servers(server_report(&reader).await)),
        HostCommand::SetMode { servers, mode } => set_mode(&reader, &servers, mode).await,
        HostCommand::Reload => reload(&reader).await,
    };

    let response = result.unwrap_or_else(|error| HostResponse::Failed(format!("{error:#}")));
    responder.send(&response).await;
}

/// Sets the mode of the servers that match `filter`, and returns the server report once that is applied.
async fn set_mode(
    reader: &Reader,
    filter: &ServerFilter,
    mode: ServerMode,
) -> Result<HostResponse> {
    let mut guard = reader.state.lock().await;
    let state = &mut *guard;
    ensure!(state.cluster.is_none(), "in Kubernetes, a Pod's readiness decides whether it is used");

    let mut servers = admin::configured_servers(&state.config);
    servers.retain(|(balancer, server)| filter.matches(balancer, *server));
    ensure!(!servers.is_empty(), filter.describe_no_match());

    for (balancer, server) in servers {
        info!(balancer, %server, "a command has {} the server", mode.name());
        state.admin.set_mode(balancer, server, mode);
    }

    // Wait until the change is applied, so that a drained server gets no new connection once the command has returned.
    reconcile_and_wait(guard).await?;

    Ok(HostResponse::Servers(server_report(reader).await))
}

/// Has the main loop reconcile, and waits until it has begun. The reconciliation holds the state's lock, so whoever
/// takes that lock next sees its result.
async fn reconcile_and_wait(state: MutexGuard<'_, State>) -> Result<()> {
    let mut planned = state.planned.subscribe();
    state.plan_requested.notify_one();
    drop(state);

    planned.changed().await?;
    Ok(())
}

/// Makes the agent read its file again, waits until that is applied, and returns any resulting error.
async fn reload(reader: &Reader) -> Result<HostResponse> {
    reread_file(reader).await?;

    // The main loop may or may not have applied the new file yet. After another reconciliation, the errors below are
    // surely those of the new file.
    reconcile_and_wait(reader.state.lock().await).await?;
    timeout(IPV6_LOAD_TIMEOUT, wait_for_ipv6_programs(reader)).await.context(
        "the file is active, but its eBPF programs for IPv6 are still loading; check kube-vip status later",
    )??;

    let state = reader.state.lock().await;
    if let Some(reason) = &state.refused {
        bail!("the previous configuration stays active: {reason}");
    }
    if let Some(failure) = state.failures.first() {
        bail!("the file is active, but not all of it works: {}", failure.message);
    }
    Ok(HostResponse::Done)
}

/// Sends this process SIGHUP, and waits until it has read its configuration file again. Fails if it has no such file.
async fn reread_file(reader: &Reader) -> Result<()> {
    let state = reader.state.lock().await;
    ensure!(
        state.api.is_none(),
        "this agent follows the Kubernetes API, and has no file to reload"
    );

    // An agent without a file has a description in `config_path`, such as "the command line". A description is never an
    // absolute path, so such a path counts even while its file is missing.
    let has_file = state.config_path.is_absolute() || state.config_path.exists();
    ensure!(has_file, "this agent has no file to reload");
    let mut reloaded = state.reloaded.subscribe();
    drop(state);

    kill(Pid::this(), Signal::SIGHUP)?;
    timeout(RELOAD_TIMEOUT, reloaded.changed()).await.context("timed out reading the file")??;
    Ok(())
}

/// Waits until the eBPF programs that the first IPv6 VIP needs are attached, or something has failed.
async fn wait_for_ipv6_programs(reader: &Reader) -> Result<()> {
    loop {
        let state = reader.state.lock().await;
        if !state.lacks_ipv6() || !state.failures.is_empty() {
            return Ok(());
        }

        let mut planned = state.planned.subscribe();
        drop(state);
        planned.changed().await?;
    }
}

/// Carries out `kube-vip move` or `kube-vip drain` under VRRP. VRRP cannot carry commands, so only this host can be
/// made to act.
pub(super) fn run_vrrp_command(state: &mut State, command: &AdminCommand) -> Result<()> {
    match command {
        AdminCommand::Drain { host, drained } => {
            ensure!(is_this_host(state, host), "VRRP carries no commands; run this on {host}");
            info!(drained, "received drain command");
            state.admin.set_drained(*drained);
        }
        AdminCommand::Move { vip, host } => {
            if let Some(order) = order_for_move(state, *vip, host)? {
                info!(%vip, host, "received move command");
                state.admin.queue_move(*vip, order);
            }
        }
        _ => bail!("this command requires a quorum; this agent uses VRRP"),
    }

    state.plan_requested.notify_one();
    Ok(())
}

/// Decides what this host must do to move `vip` to `host`: take the VRRP master role if it is `host`, and otherwise
/// yield that role. Returns `None` if the VIP is already there.
fn order_for_move(state: &State, vip: IpAddr, host: &str) -> Result<Option<MoveOrder>> {
    let group = state.vrrp.iter().find(|group| group.vips.contains(&vip));
    let group = group.with_context(|| format!("{vip} is in no VRRP group"))?;
    let is_master = group.state == vrrp::State::Master.name();

    if is_this_host(state, host) {
        ensure!(!state.admin.is_drained(), "{host} is drained; run `kube-vip drain --undo` first");
        if let Some(fault) = &group.fault {
            bail!("{host} cannot become the master: {fault}");
        }
        return Ok((!is_master).then_some(MoveOrder::Take));
    }

    // Without `remotePeers`, other hosts are known only by their addresses.
    let peers = &state.config.remote_peers;
    ensure!(
        host.parse::<IpAddr>().is_ok() || peers.iter().any(|peer| peer.id == host),
        "unknown host {}: give its address, or run this on that host",
        quote(host)
    );
    // A master that yields cannot choose its successor, so there must be no third host.
    ensure!(is_master && peers.len() <= 1, "VRRP carries no commands; run this on {host}");
    Ok(Some(MoveOrder::Yield))
}

/// Whether `host`, as given on a command line, is this host's name or one of its own addresses. A VIP does not count.
fn is_this_host(state: &State, host: &str) -> bool {
    if host == state.config.local_peer.id {
        return true;
    }

    let Ok(address) = host.parse::<IpAddr>() else { return false };
    let mut assigned = state.view.links.values().flat_map(|link| &link.addresses);
    !state.config.vips.contains(&address) && assigned.any(|network| network.addr() == address)
}
