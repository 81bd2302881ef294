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
use self::second_egress::{SecondEgress, filters};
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
    /// The old version predates layout descriptions.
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

/// Reads the map layout that a previous agent pinned, if any.
pub(crate) fn read_layout(left: &Leftover) -> Option<Layout> {
    let map = RawMap::open_pinned(&left.map(LAYOUT), LAYOUT).ok()?;
    let text = map.get(&0_u32.to_ne_bytes()).ok()??;
    Layout::read(std::str::from_utf8(&text).ok()?)
}

/// Derives the layout of the maps that this agent has just pinned.
pub(crate) fn pinned_layout(pins: &Pins) -> Layout {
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

/// Migrates the data planes in `left` to a new one at `pins`. `tag` identifies this instance's clsact filters.
///
/// # Errors
///
/// On failure the old data plane is unchanged, and the caller must remove the partial new one.
pub(crate) fn take_over(
    pins: &Pins,
    left: &[Leftover],
    limits: &Limits,
    hook: Hook,
    tag: u32,
) -> Result<Object, TakeoverError> {
    let old_layouts: Option<Vec<_>> = left.iter().map(read_layout).collect();
    let old_layouts = old_layouts.ok_or(TakeoverError::Unknown)?;

    let began = Instant::now();
    let next = pins.create_staging()?;
    let mut object = Object::load_for(hook, limits, Some(next.maps()))?;
    // The verifier must not run between the copies.
    let ingress = load_ingress(&mut object, left, tag)?;
    let layout = pinned_layout(&next);
    pin_layout(&next, &layout)?;

    let new = (&next, &layout);
    for old in left.iter().zip(&old_layouts) {
        copy_config(old, new)?;
        reuse_tables(old, new, &object.maps)?;
    }
    let has_sockets = load_sockets(&mut object, left);
    reserve(&object.maps.flow_tables, left)?;

    let mut transfers = flow_transfers(left, &old_layouts, new)?;

    // The first round copies everything and is slow. The second catches up with the changes of that time.
    copy_round(&mut transfers)?;
    set_migrating(&mut object, true)?;
    copy_round(&mut transfers)?;

    // Attach as late as possible: the old balancer depends on the old egress program recording replies.
    let second_egresses =
        SecondEgress::all(object.egress()?, left, &next, tag).map_err(TakeoverError::Egress)?;
    next.go_live()?;

    // There is no rollback from here on, so failures are only logged.
    let went_live = Instant::now();
    switch_ingress(&mut object, left, &next, ingress)?;
    if has_sockets {
        switch_sockets(&mut object, left);
    }

    log_failure(copy_round(&mut transfers));
    // Another CPU may still have been running the old program.
    log_failure(copy_round(&mut transfers));
    let switchover = went_live.elapsed();

    let program = object.egress()?;
    for egress in second_egresses {
        log_failure(egress.replace_old(program));
    }
    log_failure(set_migrating(&mut object, false));
    log_failure(pins.promote(&next, left));

    let records: usize = transfers.iter().map(Transfer::records).sum();
    info!(records, elapsed = ?began.elapsed(), ?switchover, "took over the flow tables");
    Ok(object)
}

/// Prepares the copies of the flow tables, which take several rounds because programs write them. The frontend cache
/// and the counters are not copied.
fn flow_transfers(
    left: &[Leftover],
    old_layouts: &[Layout],
    new: (&Pins, &Layout),
) -> Result<Vec<Transfer>, TakeoverError> {
    let mut transfers = Vec::new();
    for old in left.iter().zip(old_layouts) {
        // Half-open connections first, or one that is promoted during a round could be missed in both tables.
        for (_, spec) in sizes::all().rev() {
            transfers.extend(Transfer::new(old, new, spec.name)?);
        }
    }
    Ok(transfers)
}

/// The hooks at which the old balancer is attached.
struct IngressHooks {
    has_xdp: bool,
    has_tc: bool,
    filters: Vec<Filters>,
}

/// Loads the balancer for each hook that the old one uses.
fn load_ingress(
    object: &mut Object,
    left: &[Leftover],
    tag: u32,
) -> Result<IngressHooks, LoadError> {
    let has_xdp = left.iter().any(|old| old.map(PROGRAM).exists())
        || XDP_HOOKS.iter().any(|hook| !links(left, hook).is_empty());
    if has_xdp {
        object.xdp()?;
    }

    let filters = filters(left, Direction::Ingress, tag);
    let has_tc = !filters.is_empty() || !links(left, TCX_INGRESS).is_empty();
    if has_tc {
        object.tc()?;
    }
    Ok(IngressHooks { has_xdp, has_tc, filters })
}

fn copy_config(old: (&Leftover, &Layout), new: (&Pins, &Layout)) -> Result<(), TakeoverError> {
    // A direct connection that this single copy misses is recorded again by its next packet.
    for name in CONFIG_MAPS.into_iter().chain(["DIRECT_FLOWS"]) {
        if let Some(mut transfer) = Transfer::new(old, new, name)? {
            transfer.round()?;
        }
    }
    Ok(())
}

/// Substitutes the new balancer for the old one at all its hooks.
fn switch_ingress(
    object: &mut Object,
    left: &[Leftover],
    next: &Pins,
    hooks: IngressHooks,
) -> Result<(), LoadError> {
    let directories: Vec<_> = left.iter().map(|old| old.path().clone()).collect();
    publish_xdp_program(object, &directories, next);
    if hooks.has_xdp
        && let Ok(program) = object.xdp()?.fd()
    {
        for hook in XDP_HOOKS {
            switch_links(left, hook, program.as_fd());
        }
    }

    if hooks.has_tc
        && let Ok(program) = object.tc()?.fd()
    {
        switch_links(left, TCX_INGRESS, program.as_fd());
    }
    for filters in hooks.filters {
        // Dropping the link would detach the program.
        log_failure(filters.install(object.tc()?).map(std::mem::forget));
    }
    Ok(())
}

fn switch_sockets(object: &mut Object, left: &[Leftover]) {
    for name in PROGRAMS {
        if let Ok(program) = object.socket(name)
            && let Ok(fd) = program.fd()
        {
            switch_links(left, name, fd.as_fd());
        }
    }
}

/// Grows the new tables to hold the entries of the old ones.
fn reserve(tables: &FlowTables, left: &[Leftover]) -> Result<(), SysError> {
    for (group, spec) in sizes::all() {
        let mut entries = 0;
        for old in left {
            if let Ok(map) = RawMap::open_pinned(&old.map(spec.name), spec.name) {
                entries += map.count()?;
            }
        }
        tables.reserve(group, entries / spec.entries_per_flow);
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

/// The pinned links at a hook.
fn links(left: &[Leftover], hook: &str) -> Vec<(u64, PathBuf)> {
    let mut links: Vec<_> = left.iter().flat_map(|old| old.links(hook)).collect();

    // A bridge port's program has no state. The first plan replaces it.
    if hook == TCX_INGRESS {
        let is_port = |ifindex| interface_name(ifindex).is_some_and(|name| is_bridge_port(&name));
        links.retain(|(ifindex, _)| !is_port(*ifindex as u32));
    }
    links
}

/// Switches the links at a hook to `program`. A link that fails is removed, and attached again later.
fn switch_links(left: &[Leftover], hook: &str, program: BorrowedFd<'_>) {
    for (_, pin) in links(left, hook) {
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

/// Sets or clears the flag that warns the programs of missing flow entries.
fn set_migrating(object: &mut Object, is_migrating: bool) -> Result<(), LoadError> {
    let error = |source| LoadError::Map { name: "SETTINGS", source };
    let map = &mut object.maps.settings;

    let mut settings = map.get(&0, 0).map_err(error)?;
    if is_migrating {
        settings.flags |= MIGRATING_FLOWS;
    } else {
        settings.flags &= !MIGRATING_FLOWS;
    }
    map.set(0, settings, 0).map_err(error)
}

/// Loads the socket programs if old ones are attached, so that the verifier does not delay the switchover. Returns
/// whether all were loaded.
fn load_sockets(object: &mut Object, left: &[Leftover]) -> bool {
    let wanted = PROGRAMS.into_iter().any(|name| !links(left, name).is_empty());
    wanted && PROGRAMS.into_iter().all(|name| object.socket(name).is_ok())
}
