//! Removes the eBPF programs, maps and filters that previous agents left in the kernel.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use aya::maps::{Array, Map, MapData, MapError};
use kube_vip_common::lease::Lease;
use tracing::warn;

use super::attach::{Filters, chain, detach_clsact};
use super::object::Direction;
use super::pins::{Pins, entries, interface_name};
use crate::instance::tag;

/// The result of a cleanup.
#[derive(Debug, Default)]
pub(crate) struct CleanupReport {
    /// A description of each removed object.
    pub removed: Vec<String>,
    /// An error message for each object that remains.
    pub failed: Vec<String>,
    /// The interfaces to which the instance added a clsact qdisc.
    pub qdiscs: BTreeSet<u32>,
}

/// The names of the instances that have pins in bpffs.
pub(crate) fn left_instances() -> io::Result<BTreeSet<String>> {
    Pins::instances()
}

/// Removes what a stopped instance has left in the kernel: its pinned eBPF objects, of any layout version, and its
/// clsact filters on the named `interfaces`.
///
/// The clsact qdiscs that it has added are not removed here. The report lists them for the caller.
pub(crate) fn remove_left<'a>(
    instance: &str,
    interfaces: impl Iterator<Item = &'a String>,
) -> CleanupReport {
    let mut report = CleanupReport::default();

    if let Some(pins) = Pins::of(instance).filter(Pins::exists) {
        // Unpinned programs may run a little longer, so first make them stop answering for their VIPs.
        end_instance_leases(instance);

        report.qdiscs = pins.qdiscs();
        match pins.remove() {
            Ok(()) => report.removed.push(format!("programs, links and maps of {pins}")),
            Err(error) => report.failed.push(format!("{pins}: {error}")),
        }
    }

    for name in interfaces {
        let had_filters = detach_clsact(name, tag(instance));
        match had_filters {
            Ok(true) => report.removed.push(format!("clsact filters of {name}")),
            Ok(false) => {}
            Err(error) => report.failed.push(format!("clsact filters of {name}: {error:#}")),
        }
    }
    report
}

/// Makes an instance's programs stop answering for their VIPs at once, by ending the leases in its maps of all layout
/// versions. Removing the pins is not enough: the kernel detaches an unpinned link from a work queue, which can take
/// long on a busy host.
fn end_instance_leases(instance: &str) {
    for map_directory in entries(&Pins::all().join(instance)) {
        let pin = map_directory.join("LEASES");
        if pin.exists()
            && let Err(error) = end_leases(&pin)
        {
            warn!(path = %pin.display(), %error, "failed to end the leases; this host may answer for a few more seconds");
        }
    }
}

/// Makes the programs stop answering for their VIPs, by clearing every deadline in the lease map at `pin`.
fn end_leases(pin: &Path) -> Result<(), MapError> {
    let mut leases: Array<_, Lease> = Map::Array(MapData::from_pin(pin)?).try_into()?;
    for index in 0..leases.len() {
        if leases.get(&index, 0)?.until != 0 {
            leases.set(index, &Lease::default(), 0)?;
        }
    }
    Ok(())
}

/// Removes the clsact filters that an earlier agent of this instance left, from all interfaces.
pub(crate) fn remove_all_filters(pins: &Pins, tag: u32) {
    let no_interfaces = BTreeSet::new();
    remove_filters_except(pins, tag, &no_interfaces, &no_interfaces);
}

/// Removes the clsact filters that an earlier agent of this instance left; `tag` is their handle. `kept_ingress` and
/// `kept_egress` hold the indices of the interfaces that keep their filter in that direction.
pub(crate) fn remove_filters_except(
    pins: &Pins,
    tag: u32,
    kept_ingress: &BTreeSet<u32>,
    kept_egress: &BTreeSet<u32>,
) {
    for (direction, kept) in [(Direction::Ingress, kept_ingress), (Direction::Egress, kept_egress)]
    {
        for &ifindex in pins.interfaces_with_filters().difference(kept) {
            let Some(interface) = interface_name(ifindex) else { continue };
            let filters = Filters::read(&interface, direction, tag);
            if let Err(error) = filters.and_then(|filters| filters.remove()) {
                warn!(interface, error = %chain(&error), "failed to remove a clsact filter");
            }
        }
    }
}
