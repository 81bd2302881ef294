//! Takes out of a host what agents left there that ended without taking leave.

mod running;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context as _;
use serde::Serialize;

use crate::address::Addresses;
use crate::announce::table;
use crate::dataplane;
use crate::egress::Egress;
use crate::host::netlink::delete_clsact;
use crate::mirror::MirrorFilters;
use crate::plan::HeldAddress;
use crate::publish::{self, InstanceLock, LockError};
use crate::source::links;
use crate::sublinks::Sublinks;
use crate::wireguard::Tunnels;

pub use self::running::Running;

/// What was taken away of one instance.
#[derive(Debug, Default, Serialize)]
pub struct Cleaned {
    /// Name of the instance.
    pub instance: String,
    /// What was there, one line each.
    pub removed: Vec<String>,
    /// What is there still, and why.
    pub failed: Vec<String>,
}

/// The instances that have left anything, whatever version they were.
///
/// # Errors
/// The directories cannot be read.
pub fn instances(run_dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let mut names = dataplane::left_instances().context("cannot list what is pinned")?;
    names.extend(publish::left_instances(run_dir).context("cannot list sockets and locks")?);
    Ok(names)
}

/// Takes away what an instance left: programs, maps and their pins, routes, addresses, sockets.
///
/// # Errors
/// Its agent is running; nothing was touched then. What could not be removed is in the answer.
pub async fn run(run_dir: &Path, instance: &str) -> anyhow::Result<Cleaned> {
    let lock = InstanceLock::acquire(run_dir, instance).map_err(|error| match error {
        LockError::InstanceTaken { holder, .. } => {
            // What an older one has written in its container is no number of this host's.
            let living = dataplane::living(instance).and_then(|living| living.pid);
            Running::new(instance, living.or(holder.pid)).into()
        }
        other => anyhow::Error::from(other),
    })?;
    // One that has no lock which could be seen from here, being older or confined.
    if let Some(living) = dataplane::living(instance) {
        return Err(Running::new(instance, living.pid).into());
    }
    let mut cleaned = Cleaned { instance: instance.to_owned(), ..Cleaned::default() };
    // First, so that nothing is sent here any more.
    match table::remove_left(run_dir, instance).await {
        Ok(removed) => cleaned.removed.extend(removed),
        Err(error) => cleaned.failed.push(error.to_string()),
    }
    let links = links::snapshot().await.context("cannot read this host's interfaces")?;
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
    let addresses = Addresses::new(instance).clear().await;
    let told = |held: HeldAddress| format!("address {} of {}", held.address, held.interface);
    cleaned.removed.extend(addresses.removed.into_iter().map(told));
    cleaned
        .failed
        .extend(addresses.errors.into_iter().map(|e| format!("{:#}", anyhow::Error::from(e))));
    for (what, result) in [
        ("macvlan and VLAN links", Sublinks::new(instance).clear().await),
        ("egress rules", Egress::new(instance).clear()),
        (
            "mirror filters",
            MirrorFilters::new(instance).remove(links.values().map(|it| it.index).collect()).await,
        ),
    ] {
        match result {
            Ok(found) => cleaned.removed.extend(found.then(|| what.to_owned())),
            Err(error) => cleaned.failed.push(format!("{what}: {error:#}")),
        }
    }
    let tunnels = Tunnels::new(instance).clear(&links).await;
    match tunnels.and_then(|found| Ok(dataplane::remove_tunnel_fence(instance)? || found)) {
        Ok(found) => cleaned.removed.extend(found.then(|| "WireGuard tunnels".to_owned())),
        Err(error) => cleaned.failed.push(format!("WireGuard tunnels: {error:#}")),
    }
    // Not before the addresses that they silence.
    match dataplane::remove_rules(instance) {
        Ok(false) => {}
        Ok(true) => cleaned.removed.push("rules of nf_tables".to_owned()),
        Err(error) => cleaned.failed.push(format!("rules of nf_tables: {error}")),
    }
    cleaned.removed.extend(dataplane::Parameters::new(run_dir, instance).close());
    let left = publish::remove_left(run_dir, instance).context("cannot list sockets and locks")?;
    for (path, result) in left {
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
