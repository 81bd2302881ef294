//! Removes the kernel state and files left by agents that are no longer running.

mod running;
pub(crate) mod standby;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;

use crate::drivers::addresses::Addresses;
use crate::drivers::announce::table;
use crate::drivers::dataplane;
use crate::features;
use crate::linux::netlink::delete_clsact;
use crate::linux::state_file;
use crate::sources::links::{self, Links};
use crate::status::{self, InstanceLock, LockError};

pub(crate) use self::running::Running;

/// The cleanup result for one instance.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Cleaned {
    pub instance: String,
    /// A description of each removed resource.
    pub removed: Vec<String>,
    /// Resources that could not be removed, each with its error.
    pub failed: Vec<String>,
}

impl Cleaned {
    /// Records an attempt to remove `resource`. A successful `result` tells whether there was anything to remove.
    fn record(&mut self, resource: &str, result: Result<bool, impl Display>) {
        match result {
            Ok(true) => self.removed.push(resource.to_owned()),
            Ok(false) => {}
            Err(error) => self.failed.push(format!("{resource}: {error}")),
        }
    }
}

/// Lists the instances that have left eBPF objects or files behind on this host.
pub(crate) fn instances(run_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let mut names = dataplane::left_instances().context("failed to list pinned eBPF objects")?;
    names.extend(status::left_instances(run_dir).context("failed to list sockets and locks")?);
    names.extend(state_file::instances(run_dir));
    Ok(names)
}

/// Removes an instance's eBPF programs, maps, pins, routes, addresses, sockets and saved state.
///
/// # Errors
/// The agent is running; nothing is removed then. Or the interfaces or files cannot be listed, which ends the cleanup
/// early. Removal errors are returned in [`Cleaned::failed`].
pub(crate) async fn run(run_dir: &Path, instance: &str) -> anyhow::Result<Cleaned> {
    let lock = lock_stopped_instance(run_dir, instance)?;
    let mut cleaned = Cleaned { instance: instance.to_owned(), ..Cleaned::default() };

    // First remove the routes that the agent has left in a kernel routing table, so that traffic stops arriving.
    match table::remove_left(run_dir, instance).await {
        Ok(removed) => cleaned.removed.extend(removed),
        Err(error) => cleaned.failed.push(error.to_string()),
    }
    let links = links::snapshot().await.context("failed to list network interfaces")?;

    // Remove the addresses before the eBPF programs. Once the programs are gone, the kernel would answer for an
    // address that another host owns.
    let address_report = Addresses::new(instance).clear().await;
    remove_programs(instance, &links, &mut cleaned).await;
    for held in address_report.removed {
        cleaned.removed.push(format!("address {} of {}", held.address, held.interface));
    }
    for error in address_report.errors {
        cleaned.failed.push(format!("{:#}", anyhow::Error::from(error)));
    }

    remove_features(instance, &links, &mut cleaned).await;

    // The nftables rules block VIPs that this host does not own, so they too are removed after the addresses.
    remove_rules(instance, &mut cleaned);

    // `close` restores the sysctls that the agent has changed, and `release` its reserved ports.
    cleaned.removed.extend(dataplane::Sysctls::new(run_dir, instance).close());
    cleaned.removed.extend(dataplane::PortReservation::new(run_dir, instance).release());

    remove_files(run_dir, instance, &mut cleaned)?;
    drop(lock);
    // This fails while other instances use the directory.
    let _ = std::fs::remove_dir(run_dir);
    Ok(cleaned)
}

/// Takes the instance's lock. Fails with [`Running`] if its agent runs.
fn lock_stopped_instance(run_dir: &Path, instance: &str) -> anyhow::Result<InstanceLock> {
    let lock = InstanceLock::acquire(run_dir, instance).map_err(|error| match error {
        LockError::InstanceTaken { holder, .. } => {
            // Prefer the PID that the eBPF maps show. Older agents wrote their container's PID into the lock file.
            let running_agent = dataplane::living(instance);
            let pid_from_maps = running_agent.and_then(|agent| agent.pid);
            Running::new(instance, pid_from_maps.or(holder.pid)).into()
        }
        other => anyhow::Error::from(other),
    })?;

    // An older or sandboxed agent may hold no lock that is visible here, but it still updates its eBPF maps.
    if let Some(agent) = dataplane::living(instance) {
        return Err(Running::new(instance, agent.pid).into());
    }
    Ok(lock)
}

/// Removes the instance's eBPF objects, and then the clsact qdiscs that they leave behind.
async fn remove_programs(instance: &str, links: &Links, cleaned: &mut Cleaned) {
    let report = dataplane::remove_left(instance, links.keys());
    cleaned.removed.extend(report.removed);
    cleaned.failed.extend(report.failed);

    for ifindex in report.qdiscs {
        let link = links.iter().find(|(_, link)| link.index == ifindex);
        let resource = format!("clsact qdisc of {}", link.map_or("an interface", |(name, _)| name));
        match delete_clsact(ifindex).await {
            Ok(()) => cleaned.removed.push(resource),
            Err(error) => cleaned.failed.push(format!("{resource}: {error}")),
        }
    }
}

/// Runs each optional feature's cleanup, and records in `cleaned` what it has removed or failed to remove.
async fn remove_features(instance: &str, links: &Links, cleaned: &mut Cleaned) {
    for feature in features::ALL {
        let Some((resource, removal)) = (feature.clean_up)(instance, links) else { continue };
        let result = removal.await.map_err(|error| format!("{error:#}"));
        cleaned.record(resource, result);
    }
}

/// Removes the instance's nftables rules, and records the results in `cleaned`.
fn remove_rules(instance: &str, cleaned: &mut Cleaned) {
    cleaned.record("nftables rules", dataplane::remove_rules(instance));
    // These tables apply DNAT to the packets for which the eBPF programs have only chosen a backend.
    cleaned
        .record("nftables rules for delivery", dataplane::DeliveryTables::new(instance).remove());
}

/// Removes the instance's sockets, locks and saved state from `run_dir`, and records each result in `cleaned`.
fn remove_files(run_dir: &Path, instance: &str, cleaned: &mut Cleaned) -> anyhow::Result<()> {
    // Remove the leftover sockets and locks. Each has a result of its own, so this fails only if listing them does.
    let mut results =
        status::remove_left(run_dir, instance).context("failed to list sockets and locks")?;
    for (path, result) in state_file::remove_all(run_dir, instance) {
        results.push((path, result.map_err(|error| error.to_string())));
    }

    for (path, result) in results {
        match result {
            Ok(()) => cleaned.removed.push(path.display().to_string()),
            Err(error) => cleaned.failed.push(format!("{}: {error}", path.display())),
        }
    }
    Ok(())
}
