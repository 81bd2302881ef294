//! `kube-vip move`: moves a VIP to another host.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use kube_vip_quorum::node::AdminCommand;
use serde::Serialize;

use super::instance::Instance;
use super::output::{self, Format};
use crate::status::{self, Status, VipStatus};

pub(super) const MOVE_TIMEOUT: Duration = Duration::from_secs(5);

/// keepalived takes over only after three intervals without a better advertisement.
const VRRP_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A pending move is not in the log. It is lost if the leader changes, or the target misses a few heartbeats.
const REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Move a VIP to another host and wait for the move to complete
///
/// The current owner releases the VIP first, so it never has two owners and is unreachable for only a few
/// milliseconds. It stays on the new host until that host fails or is drained, or it is moved again.
///
/// Under VRRP, run this on the target host. With two hosts, it works on the master too.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip move 192.168.0.75 n2
  kube-vip move fd00::75 n2 -o json")]
pub(super) struct Move {
    /// VIP to move
    vip: IpAddr,

    /// ID of the target host (see `kube-vip peers list`); under VRRP, also its address
    #[arg(value_name = "HOST")]
    host: String,

    #[command(flatten)]
    instance: Instance,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

#[derive(Serialize)]
struct Moved {
    vip: IpAddr,
    from: Option<String>,
    to: String,
    milliseconds: u64,
}

impl Move {
    /// Runs `kube-vip move`: moves a VIP to another host, waits until it is there, and prints how long that took.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let Self { vip, host, instance, output } = self;
        let dir = crate::linux::run_dir();
        let instance = instance.name(&dir);

        let from = current_owner(&status::fetch(&dir, &instance)?, vip)?;

        let began = Instant::now();
        move_and_wait(&dir, &instance, vip, &host)?;
        let milliseconds = began.elapsed().as_millis() as u64;

        let moved = Moved { vip, from, to: host, milliseconds };
        output::print(match output {
            Format::Json => serde_json::to_string_pretty(&moved)? + "\n",
            Format::Text => {
                let Moved { vip, from, to, milliseconds } = moved;
                let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
                format!("moved {vip} to {to}{from} in {milliseconds} ms\n")
            }
        })
    }
}

/// The host that owns `vip`, if any. Fails if the agent has no such VIP.
fn current_owner(status: &Status, vip: IpAddr) -> anyhow::Result<Option<String>> {
    let Some(found) = vip_status(status, vip) else {
        let known: Vec<_> = status.vips.iter().map(|known| known.address.to_string()).collect();
        bail!("unknown VIP {vip}: expected one of {}", known.join(", "));
    };
    Ok(found.owner.clone())
}

/// Tells the agent to move `vip` to `host`, and polls until that host owns it or the move times out. Unless the
/// election is VRRP, the order is repeated, since a quorum can lose it.
fn move_and_wait(dir: &Path, instance: &str, vip: IpAddr, host: &str) -> anyhow::Result<()> {
    order_move(dir, instance, vip, host)?;
    let started = Instant::now();
    let mut ordered_at = Instant::now();

    loop {
        let status = status::fetch(dir, instance)?;
        if is_owner(&status, vip, host) {
            return Ok(());
        }

        let timeout = move_timeout(&status);
        ensure!(
            started.elapsed() < timeout,
            "timed out after {timeout:?} moving {vip} to {host}; run `kube-vip status` on \
             that host"
        );

        let uses_vrrp = !status.vrrp.is_empty();
        if !uses_vrrp && ordered_at.elapsed() >= REPEAT_INTERVAL {
            order_move(dir, instance, vip, host)?;
            ordered_at = Instant::now();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn order_move(dir: &Path, instance: &str, vip: IpAddr, host: &str) -> anyhow::Result<()> {
    Ok(status::order(dir, instance, AdminCommand::Move { vip, host: host.to_owned() })?)
}

pub(super) fn move_timeout(status: &Status) -> Duration {
    if status.vrrp.is_empty() { MOVE_TIMEOUT } else { VRRP_TIMEOUT }
}

/// Whether `host` owns `vip`. Under VRRP, `host` may also be the address of the master.
fn is_owner(status: &Status, vip: IpAddr, host: &str) -> bool {
    let group = status.vrrp.iter().find(|group| group.vips.contains(&vip));
    let master = group.and_then(|group| group.master);

    master.is_some_and(|master| host.parse() == Ok(master))
        || vip_status(status, vip).is_some_and(|vip| vip.owner.as_deref() == Some(host))
}

fn vip_status(status: &Status, vip: IpAddr) -> Option<&VipStatus> {
    status.vips.iter().find(|known| known.address == vip)
}

/// Polls the status until `condition` holds. Returns `false` on timeout.
pub(super) fn poll_until(
    dir: &Path,
    instance: &str,
    condition: impl Fn(&Status) -> bool,
) -> anyhow::Result<bool> {
    let started = Instant::now();
    loop {
        let status = status::fetch(dir, instance)?;
        if condition(&status) {
            return Ok(true);
        }
        if started.elapsed() > move_timeout(&status) {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
