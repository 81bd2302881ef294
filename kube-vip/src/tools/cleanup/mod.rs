//! Removes the kernel state and files left by agents that are no longer running.

mod running;
pub(crate) mod standby;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;

use crate::drivers::addresses::Addresses;
use crate::drivers::announce::table;
use crate::drivers::dataplane;
use crate::features;
use crate::linux::netlink::delete_clsact;
use crate::linux::state_file;
use crate::plan::HeldAddress;
use crate::sources::links;
use crate::status::{self, InstanceLock, LockError};

pub use self::running::Running;

/// The cleanup result for one instance.
#[derive(Debug, Default, Serialize)]
pub struct Cleaned {
    pub instance: String,
    /// A description of each removed resource.
    pub removed: Vec<String>,
    /// Resources that could not be removed, each with its error.
    pub failed: Vec<String>,
}

/// Lists the instances that have state on this host, including those of older versions.
pub fn instances(run_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let mut names = dataplane::left_instances().context("failed to list pinned eBPF objects")?;
    names.extend(status::left_instances(run_dir).context("failed to list sockets and locks")?);
    names.extend(state_file::instances(run_dir));
    Ok(names)
}

/// Removes an instance's eBPF programs, maps, pins, routes, addresses, sockets and saved state.
///
/// # Errors
/// The agent is running; nothing is removed then. Removal errors are returned in [`Cleaned::failed`].
pub async fn run(run_dir: &Path, instance: &str) -> anyhow::Result<Cleaned> {
    let lock = InstanceLock::acquire(run_dir, instance).map_err(|error| match error {
        LockError::InstanceTaken { holder, .. } => {
            // Older agents wrote their container's PID into the lock file, not the host's.
            let living = dataplane::living(instance).and_then(|living| living.pid);
            Running::new(instance, living.or(holder.pid)).into()
        }
        other => anyhow::Error::from(other),
    })?;
    // An older or sandboxed agent may hold no lock that is visible here.
    if let Some(living) = dataplane::living(instance) {
        return Err(Running::new(instance, living.pid).into());
    }
    let mut cleaned = Cleaned { instance: instance.to_owned(), ..Cleaned::default() };
    // Remove routes first, so that traffic stops arriving.
    match table::remove_left(run_dir, instance).await {
        Ok(removed) => cleaned.removed.extend(removed),
        Err(error) => cleaned.failed.push(error.to_string()),
    }
    let links = links::snapshot().await.context("failed to list network interfaces")?;

    // Without the programs, the kernel would answer for an address that another host owns.
    let addresses = Addresses::new(instance).clear().await;

    let left = dataplane::remove_left(instance, links.keys());
    cleaned.removed.extend(left.removed);
    cleaned.failed.extend(left.failed);
    for ifindex in left.qdiscs {
        let name = links.iter().find(|(_, link)| link.index == ifindex);
        let what = format!("clsact qdisc of {}", name.map_or("an interface", |(name, _)| name));
        match delete_clsact(ifindex).await {
            Ok(()) => cleaned.removed.push(what),
            Err(error) => cleaned.failed.push(format!("{what}: {error}")),
        }
    }
    let describe = |held: HeldAddress| format!("address {} of {}", held.address, held.interface);
    cleaned.removed.extend(addresses.removed.into_iter().map(describe));
    cleaned
        .failed
        .extend(addresses.errors.into_iter().map(|e| format!("{:#}", anyhow::Error::from(e))));
    for feature in features::ALL {
        let Some((what, removal)) = (feature.clean_up)(instance, &links) else { continue };
        match removal.await {
            Ok(found) => cleaned.removed.extend(found.then(|| what.to_owned())),
            Err(error) => cleaned.failed.push(format!("{what}: {error:#}")),
        }
    }
    // Remove the rules only after the addresses that they fence.
    match dataplane::remove_rules(instance) {
        Ok(false) => {}
        Ok(true) => cleaned.removed.push("nftables rules".to_owned()),
        Err(error) => cleaned.failed.push(format!("nftables rules: {error}")),
    }
    match dataplane::DeliveryTables::new(instance).remove() {
        Ok(false) => {}
        Ok(true) => cleaned.removed.push("nftables rules for delivery".to_owned()),
        Err(error) => cleaned.failed.push(format!("nftables rules for delivery: {error}")),
    }
    cleaned.removed.extend(dataplane::Sysctls::new(run_dir, instance).close());
    cleaned.removed.extend(dataplane::PortReservation::new(run_dir, instance).release());
    let left =
        status::remove_left(run_dir, instance).context("failed to list sockets and locks")?;
    let saved = state_file::remove_all(run_dir, instance).into_iter();
    let saved = saved.map(|(path, result)| (path, result.map_err(|error| error.to_string())));
    for (path, result) in left.into_iter().chain(saved) {
        match result {
            Ok(()) => cleaned.removed.push(path.display().to_string()),
            Err(error) => cleaned.failed.push(format!("{}: {error}", path.display())),
        }
    }
    drop(lock);
    // Other instances may be using it.
    let _ = std::fs::remove_dir(run_dir);
    Ok(cleaned)
}
