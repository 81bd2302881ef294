//! Migrates from a data plane with a different map layout or size, without interrupting traffic or losing flows.
//!
//! ```text
//! 1  load the new programs with new maps, and copy all entries
//! 2  copy the changes
//! 3  attach the new egress program ahead of the old one; whichever knows a flow rewrites its replies
//! 4  switch the XDP, TC ingress and cgroup links to the new programs
//! 5  copy the final changes
//! 6  detach the old egress program
//! 7  replace the old pins with the new ones
//! ```
//!
//! Between steps 4 and 5, flows that began after step 2 exist only in the old maps, so [`MIGRATING_FLOWS`] warns the
//! programs that entries may be missing. An interruption before step 4 leaves the old data plane intact. A later one
//! leaves both, and the next agent takes over from both.

mod copy;
mod second_egress;

use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Instant;

use kube_vip_common::client::PROGRAMS;
use kube_vip_common::settings::MIGRATING_FLOWS;
use tracing::{info, warn};

use self::copy::{Transfer, reuse_tables};
use self::second_egress::{SecondEgress, old_clsact_filters};
use super::attach::{Filters, chain, is_bridge_port};
use super::flow_tables::{FlowTables, sizes};
use super::kernel::publish_xdp_program;
use super::layout::{ConversionError, Layout};
use super::object::{Direction, Hook, LoadError, Object, layout_of};
use super::pins::{Leftover, Pins, TCX_INGRESS, XDP_HOOKS, interface_name};
use super::sys::{self, RawMap, SysError, update_link};
use super::xdp_chain::PROGRAM;
use crate::config::Limits;

/// The maps that only agents write. The old agent has exited, so one copy suffices.
const CONFIG_MAPS: [&str; 19] = [
    "SETTINGS",
    "CLOCK",
    "NODES",
    "FAR_NODES",
    "PEERS",
    "PEER_IPS",
    "BACKENDS",
    "LEASES",
    "VIPS",
    "UPLINKS",
    "DEVICES",
    "VIP_MACS",
    "EGRESS_TUNNELS",
    "FAR_TUNNELS",
    "MIRROR",
    "FRONTENDS",
    "AFFINITIES",
    "SOURCE_RANGES",
    "FILTER",
];

/// The map with the text of a [`Layout`].
const LAYOUT: &str = "LAYOUT";

/// Why a data plane cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    #[error("the previous agent pinned no map layout")]
    Unknown,
    /// The kernel has no BTF for the map.
    #[error("no BTF found for map {0}")]
    Untyped(&'static str),
    #[error("failed to convert map {map}: {why}")]
    Conversion { map: &'static str, why: ConversionError },
    /// Maglev tables are reused, so their layout must match.
    #[error("the Maglev table layout has changed")]
    Tables,
    /// The previous agent exited while installing the table.
    #[error("the table of frontend {0} is not pinned")]
    Table(u32),
    #[error(transparent)]
    Sys(#[from] SysError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("failed to attach the new egress program: {0:#}")]
    Egress(anyhow::Error),
    #[error("failed to update the bpffs pins")]
    Pins(#[from] std::io::Error),
}

/// A previous agent's data plane, from which entries are copied.
struct OldDataPlane<'a> {
    pins: &'a Leftover,
    layout: Layout,
}

/// The data plane that is being built in the staging directory.
struct NewDataPlane<'a> {
    pins: &'a Pins,
    layout: Layout,
}

/// Reads the map layout that a previous agent pinned, if any.
pub(crate) fn read_layout(leftover: &Leftover) -> Option<Layout> {
    let map = RawMap::open_pinned(&leftover.map(LAYOUT), LAYOUT).ok()?;
    let text = map.get(&0_u32.to_ne_bytes()).ok()??;
    Layout::read(std::str::from_utf8(&text).ok()?)
}

/// Derives the layout of the maps that this agent has just pinned.
pub(crate) fn layout_of_pinned_maps(pins: &Pins) -> Layout {
    layout_of(|name| {
        let map = RawMap::open_pinned(&pins.maps().join(name), "a map").ok()?;
        Some(map.info)
    })
}

/// Pins the layout description next to the maps.
pub(crate) fn pin_layout(pins: &Pins, layout: &Layout) -> Result<(), SysError> {
    let text = layout.to_string();
    let map = RawMap::single(LAYOUT, text.len().max(1))?;
    map.write(&0_u32.to_ne_bytes(), text.as_bytes())?;

    let error = |source| SysError { call: "BPF_OBJ_PIN", what: LAYOUT, source };
    sys::pin(&pins.maps().join(LAYOUT), map.map().as_fd()).map_err(error)
}

/// Replaces the data planes that previous agents have left (`leftovers`) with a new one at `pins`, and keeps their
/// flows. The new one is built in a staging directory, and filled with the entries of the old maps while traffic flows.
/// `tag` identifies this instance's clsact filters.
///
/// # Errors
///
/// On failure the old data plane is unchanged, and the caller must remove the partial new one.
pub(crate) fn take_over(
    pins: &Pins,
    leftovers: &[Leftover],
    limits: &Limits,
    hook: Hook,
    tag: u32,
) -> Result<Object, TakeoverError> {
    let old_data_planes = read_old_data_planes(leftovers)?;

    let began = Instant::now();
    let staging = pins.create_staging()?;
    let mut object = Object::load_for(hook, limits, Some(staging.maps()))?;
    // Load all programs before flows are copied. The verifier is slow, and the copies would fall behind meanwhile.
    let ingress_hooks = load_ingress(&mut object, leftovers, tag)?;
    let new = NewDataPlane { pins: &staging, layout: layout_of_pinned_maps(&staging) };
    pin_layout(&staging, &new.layout)?;

    for old in &old_data_planes {
        copy_config(old, &new)?;
        reuse_tables(old, &new, &object.maps)?;
    }
    let has_socket_programs = load_sockets(&mut object, leftovers);
    // This also sets the flag `MIGRATING_FLOWS`, which is cleared below.
    let mut transfers = start_copying_flows(&mut object, &old_data_planes, &new)?;

    // Attach the new egress program ahead of the old one, so that both run for a while. Do so as late as possible: the
    // old balancer needs replies recorded in the old maps, which only the old egress program does.
    let overlapping_egress_programs =
        SecondEgress::attach_all(object.egress()?, leftovers, &staging, tag)
            .map_err(TakeoverError::Egress)?;
    staging.go_live()?;

    // There is no rollback from here on, so failures are only logged. The remaining `?` only concern access to programs
    // that are loaded already.
    let went_live = Instant::now();
    switch_ingress(&mut object, leftovers, &staging, ingress_hooks)?;
    if has_socket_programs {
        switch_sockets(&mut object, leftovers);
    }

    finish_copying_flows(&mut transfers);
    let switchover = went_live.elapsed();

    let new_egress_program = object.egress()?;
    for egress in overlapping_egress_programs {
        log_failure(egress.replace_old(new_egress_program));
    }
    log_failure(set_migrating(&mut object, false));
    log_failure(pins.promote(&staging, leftovers));

    let records: usize = transfers.iter().map(Transfer::entry_count).sum();
    info!(records, elapsed = ?began.elapsed(), ?switchover, "took over the flow tables");
    Ok(object)
}

/// Pairs each previous agent's pin directory with the map layout that is pinned there. Fails if one has none.
fn read_old_data_planes(leftovers: &[Leftover]) -> Result<Vec<OldDataPlane<'_>>, TakeoverError> {
    let mut data_planes = Vec::new();
    for leftover in leftovers {
        let layout = read_layout(leftover).ok_or(TakeoverError::Unknown)?;
        data_planes.push(OldDataPlane { pins: leftover, layout });
    }
    Ok(data_planes)
}

/// Copies the old data planes' flows to the new maps in `object`. The old programs keep adding flows, so the caller
/// must run the returned transfers again after switching to the new programs.
fn start_copying_flows(
    object: &mut Object,
    old_data_planes: &[OldDataPlane<'_>],
    new: &NewDataPlane<'_>,
) -> Result<Vec<Transfer>, TakeoverError> {
    grow_flow_tables(&object.maps.flow_tables, old_data_planes)?;
    let mut transfers = flow_transfers(old_data_planes, new)?;

    // The first round copies everything, and is slow.
    copy_round(&mut transfers)?;

    // Tell the new programs that flows may be missing from their maps. They do not run yet.
    set_migrating(object, true)?;

    // The second round copies what has changed during the first. It comes last, so that little changes after it.
    copy_round(&mut transfers)?;
    Ok(transfers)
}

/// Copies the last flows that the old programs have written, after the new ones have replaced them. Logs failures.
fn finish_copying_flows(transfers: &mut [Transfer]) {
    log_failure(copy_round(transfers));
    // Another CPU may still have been running the old program.
    log_failure(copy_round(transfers));
}

/// Prepares an incremental copy of each flow table of each old data plane. The frontend cache and the counters are not
/// copied.
fn flow_transfers(
    old_data_planes: &[OldDataPlane<'_>],
    new: &NewDataPlane<'_>,
) -> Result<Vec<Transfer>, TakeoverError> {
    let mut transfers = Vec::new();
    for old in old_data_planes {
        // Copy the half-open tables before the established ones, which precede them in this list of all flow tables.
        // Otherwise a connection that moves from one to the other during a round could be missed in both.
        let flow_tables = sizes::all();
        for (_, spec) in flow_tables.rev() {
            transfers.extend(Transfer::new(old, new, spec.name)?);
        }
    }
    Ok(transfers)
}

/// The hooks at which the old balancer is attached.
struct IngressHooks {
    has_xdp: bool,
    has_tc: bool,
    clsact_filters: Vec<Filters>,
}

/// Loads the new balancer into the kernel for each hook, XDP or TC, at which previous agents have left theirs. Returns
/// those hooks.
fn load_ingress(
    object: &mut Object,
    leftovers: &[Leftover],
    tag: u32,
) -> Result<IngressHooks, LoadError> {
    // An XDP program that is chained behind another kube-vip instance's has a pin, but no link of its own.
    let has_xdp = leftovers.iter().any(|leftover| leftover.path().join(PROGRAM).exists())
        || XDP_HOOKS.iter().any(|hook| has_pinned_links(leftovers, hook));
    if has_xdp {
        // The first access to a program loads it.
        object.xdp()?;
    }

    let clsact_filters = old_clsact_filters(leftovers, Direction::Ingress, tag);
    let has_tc = !clsact_filters.is_empty() || has_pinned_links(leftovers, TCX_INGRESS);
    if has_tc {
        object.tc()?;
    }
    Ok(IngressHooks { has_xdp, has_tc, clsact_filters })
}

/// Copies the configuration maps from a previous agent's data plane to the new one. Only agents write them, so one copy
/// suffices.
fn copy_config(old: &OldDataPlane<'_>, new: &NewDataPlane<'_>) -> Result<(), TakeoverError> {
    // `DIRECT_FLOWS` is no configuration, because the programs write it. One copy suffices for it too: a connection
    // that the copy misses is recorded again by its next packet.
    for name in CONFIG_MAPS.into_iter().chain(["DIRECT_FLOWS"]) {
        if let Some(mut transfer) = Transfer::new(old, new, name)? {
            // The first round of a transfer copies all entries.
            transfer.round()?;
        }
    }
    Ok(())
}

/// Points all XDP links, TCX links and clsact filters of the old balancers in `leftovers` to the new balancer in
/// `object`, whose pins are in `staging`.
fn switch_ingress(
    object: &mut Object,
    leftovers: &[Leftover],
    staging: &Pins,
    hooks: IngressHooks,
) -> Result<(), LoadError> {
    // Other kube-vip instances may tail-call the old XDP program. From here on, they call the new one.
    let old_directories: Vec<_> = leftovers.iter().map(|old| old.path().clone()).collect();
    publish_xdp_program(object, &old_directories, staging);
    if hooks.has_xdp
        && let Ok(program) = object.xdp()?.fd()
    {
        for hook in XDP_HOOKS {
            switch_links(leftovers, hook, program.as_fd());
        }
    }

    if hooks.has_tc
        && let Ok(program) = object.tc()?.fd()
    {
        switch_links(leftovers, TCX_INGRESS, program.as_fd());
    }
    for filters in hooks.clsact_filters {
        let program = object.tc()?;
        let installed = filters.install(program);
        // Forget the link, because dropping it would detach the program.
        log_failure(installed.map(std::mem::forget));
    }
    Ok(())
}

/// Points the previous agents' cgroup links to the new socket programs in `object`.
fn switch_sockets(object: &mut Object, leftovers: &[Leftover]) {
    for name in PROGRAMS {
        if let Ok(program) = object.socket(name)
            && let Ok(fd) = program.fd()
        {
            switch_links(leftovers, name, fd.as_fd());
        }
    }
}

/// Grows the new flow tables, so that they can hold the entries of all old data planes together.
fn grow_flow_tables(
    tables: &FlowTables,
    old_data_planes: &[OldDataPlane<'_>],
) -> Result<(), SysError> {
    for (group, spec) in sizes::all() {
        let mut entries = 0;
        for old in old_data_planes {
            if let Ok(map) = RawMap::open_pinned(&old.pins.map(spec.name), spec.name) {
                entries += map.count()?;
            }
        }

        let flows = entries / spec.entries_per_flow;
        tables.reserve(group, flows);
    }
    Ok(())
}

/// Copies what has changed since the last round.
fn copy_round(transfers: &mut [Transfer]) -> Result<(), SysError> {
    transfers.iter_mut().try_for_each(Transfer::round)
}

fn log_failure<E: Into<anyhow::Error>>(result: Result<(), E>) {
    if let Err(error) = result {
        let error = format!("{:#}", error.into());
        warn!(%error, "a step of the data plane takeover failed");
    }
}

/// The links that previous agents have pinned at `hook`, each with its interface index or cgroup id. Links on bridge
/// ports are left out.
fn pinned_links(leftovers: &[Leftover], hook: &str) -> Vec<(u64, PathBuf)> {
    let mut links: Vec<_> = leftovers.iter().flat_map(|old| old.links(hook)).collect();

    // A bridge port runs a different program, which has no state. The first update of the data plane replaces it.
    if hook == TCX_INGRESS {
        let is_port = |ifindex| interface_name(ifindex).is_some_and(|name| is_bridge_port(&name));
        links.retain(|(ifindex, _)| !is_port(*ifindex as u32));
    }
    links
}

fn has_pinned_links(leftovers: &[Leftover], hook: &str) -> bool {
    !pinned_links(leftovers, hook).is_empty()
}

/// Switches the links at a hook to `program`. A link that fails is removed, and attached again later.
fn switch_links(leftovers: &[Leftover], hook: &str, program: BorrowedFd<'_>) {
    for (_, pin) in pinned_links(leftovers, hook) {
        if let Err(error) = update_link(&pin, program) {
            warn!(path = %pin.display(), error = %chain(&error), "failed to update a pinned link");
            remove(&pin);
        }
    }
}

fn remove(pin: &Path) {
    if let Err(error) = std::fs::remove_file(pin) {
        warn!(path = %pin.display(), %error, "failed to remove a pinned link");
    }
}

/// Sets or clears the flag that tells the programs that flows are still being copied from a previous agent's maps, so
/// that an entry may be missing.
fn set_migrating(object: &mut Object, is_migrating: bool) -> Result<(), LoadError> {
    let error = |source| LoadError::Map { name: "SETTINGS", source };
    let map = &mut object.maps.settings;

    let mut settings = map.get(&0, 0).map_err(error)?;
    if is_migrating {
        settings.flags |= MIGRATING_FLOWS;
    } else {
        settings.flags &= !MIGRATING_FLOWS;
    }
    map.set(0, &settings, 0).map_err(error)
}

/// Loads the cgroup socket programs into the kernel if previous agents have left theirs attached, so that the verifier
/// does not delay the switchover. Returns whether they are needed and all were loaded.
fn load_sockets(object: &mut Object, leftovers: &[Leftover]) -> bool {
    let has_old_links = PROGRAMS.into_iter().any(|name| has_pinned_links(leftovers, name));
    if !has_old_links {
        return false;
    }

    // The first access to a program loads it.
    PROGRAMS.into_iter().all(|name| object.socket(name).is_ok())
}
