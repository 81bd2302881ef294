//! `kube-vip drain`: moves all VIPs off a host.

use std::path::Path;
use std::time::Instant;

use anyhow::ensure;
use kube_vip_quorum::node::AdminCommand;
use serde::Serialize;

use super::instance::Instance;
use super::move_vip::poll_until;
use super::output::{self, Format};
use crate::config::vrrp::State;
use crate::status::{self, Status};

/// Move all VIPs off a host and keep it from owning any
///
/// The host keeps voting and serving its backends' connections. The drain persists across restarts.
///
/// Under VRRP, run this on the host itself. It gets the lowest priority until --undo or a reboot, and so holds the VIPs
/// only if no other host can.
///
/// With BGP or a routing table, the host withdraws its routes until --undo or an agent restart. For a persistent
/// drain, annotate the Node with kube-vip.io/drain=true.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip drain                   Drain this host before maintenance
  kube-vip drain --undo            Allow it to own VIPs again
  kube-vip drain n2 -o json        Drain another host")]
pub(super) struct Drain {
    /// Host ID [default: this host]
    #[arg(value_name = "HOST")]
    host: Option<String>,

    /// Allow the host to own VIPs again
    #[arg(long)]
    undo: bool,

    #[command(flatten)]
    instance: Instance,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: Format,
}

#[derive(Serialize)]
struct Drained {
    host: String,
    drained: bool,
    milliseconds: u64,
}

impl Drain {
    /// Runs `kube-vip drain`: moves all VIPs off a host, by default this one, and waits until they are gone. With
    /// `--undo`, lets it own VIPs again.
    pub(super) fn run(self) -> anyhow::Result<()> {
        let Self { host, undo, instance, output } = self;
        let dir = crate::linux::run_dir();
        let instance = instance.name(&dir);
        let host = match host {
            Some(host) => host,
            None => status::fetch_brief(&dir, &instance)?.status.host,
        };

        let began = Instant::now();
        status::order(&dir, &instance, AdminCommand::Drain { host: host.clone(), drained: !undo })?;
        if !undo {
            wait_until_drained(&dir, &instance, &host)?;
        }
        let milliseconds = began.elapsed().as_millis() as u64;

        let drained = Drained { host, drained: !undo, milliseconds };
        output::print(match output {
            Format::Json => serde_json::to_string_pretty(&drained)? + "\n",
            Format::Text if undo => format!("{} may own VIPs again\n", drained.host),
            Format::Text => format!("drained {} in {milliseconds} ms\n", drained.host),
        })
    }
}

/// Waits until a host has no VIP.
pub(super) fn wait_until_drained(dir: &Path, instance: &str, host: &str) -> anyhow::Result<()> {
    ensure!(
        poll_until(dir, instance, |status| is_drained(status, host))?,
        "timed out waiting for another host to take over; {host} stays \
         drained and releases its VIPs as soon as one can (see `kube-vip status`)"
    );
    Ok(())
}

/// Whether `host` has given up all VIPs and routes, and each VRRP group has another master or is in fault.
fn is_drained(status: &Status, host: &str) -> bool {
    let has_assigned_vips = status.quorum.as_ref().is_some_and(|quorum| {
        quorum.hosts.iter().any(|member| member.id == host && !member.assigned.is_empty())
    });
    let owns_vips = status.vips.iter().any(|vip| vip.owner.as_deref() == Some(host));

    // The status shows only the routes of the host that has reported it.
    let may_announce_routes = status.host == host
        && status.routing.as_ref().is_some_and(|routing| {
            !routing.drained || routing.routers.iter().any(|router| router.announced > 0)
        });

    let has_handed_over_vrrp = status.vrrp.iter().all(|group| {
        let is_master = group.state == State::Master.name();
        !is_master && (group.master.is_some() || group.fault.is_some())
    });

    has_handed_over_vrrp && !has_assigned_vips && !may_announce_routes && !owns_vips
}
