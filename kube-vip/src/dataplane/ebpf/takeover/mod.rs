//! Takes over from a data plane with other maps, an earlier or later version's or one of other sizes,
//! while packets come: no moment is without programs, and no connection without its records.
//!
//! ```text
//! 1  new programs with new maps; all records are copied
//! 2  what has changed since is copied
//! 3  the new egress program, ahead of the old one: a reply is rewritten by whichever knows it
//! 4  the links of XDP, of TC ingress and of cgroups lead to the new programs
//! 5  what has changed since is copied, for the last time
//! 6  the old egress program goes
//! 7  the new pins take the place of the old ones
//! ```
//!
//! Between 4 and 5 there are connections that only the old maps know: those that began since 2. The
//! programs are told that records may be missing ([`TAKES_OVER`]). Up to 4 whoever is interrupted
//! leaves the old data plane as it was; from then on both are left, and the next agent takes over from
//! both.

mod copy;
mod second_egress;

use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::{Path, PathBuf};
use std::time::Instant;

use kube_vip_common::client::PROGRAMS;
use kube_vip_common::settings::TAKES_OVER;
use tracing::{info, warn};

use self::copy::{Transfer, hand_tables};
use self::second_egress::{Ahead, filters};
use super::attach::chain;
use super::kernel::show_others;
use super::layout::{Layout, Misfit};
use super::object::{Direction, Hook, LoadError, Object, layout_of};
use super::pins::{ARRIVING, Leftover, Pins, TCX_INGRESS};
use super::sys::{self, Bytes, SysError, update_link};
use super::xdp_chain::PROGRAM;
use crate::config::Limits;

/// What only agents write. None runs.
const SETTLED: [&str; 17] = [
    "SETTINGS",
    "CLOCK",
    "NODES",
    "PEERS",
    "PEER_IPS",
    "BACKENDS",
    "LEASES",
    "VIPS",
    "UPLINKS",
    "DEVICES",
    "VIP_MACS",
    "EGRESS_TUNNELS",
    "MIRROR",
    "FRONTENDS",
    "AFFINITIES",
    "SOURCE_RANGES",
    "FILTER",
];

/// What programs write too. `FRONTEND_IDS` and `FRONTEND_LIST` are only a shorter way to `FRONTENDS`,
/// and counters begin anew.
const MOVING: [&str; 13] = [
    "HALF4", "HALF6", "FLOWS4", "FLOWS6", "REVERSE4", "REVERSE6", "NAT4", "NAT6", "STRAYS4",
    "STRAYS6", "CLIENTS", "FRAGS", "RATES",
];

/// The map with the text of a [`Layout`].
const LAYOUT: &str = "LAYOUT";

/// Why a data plane cannot be taken over.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TakeoverError {
    /// It is of a version before there were any.
    #[error("it does not say what its maps consist of")]
    Unknown,
    /// The kernel keeps no types of maps.
    #[error("the types of {0} are not known")]
    Untyped(&'static str),
    /// Something would be lost.
    #[error("{map} cannot be converted: {why}")]
    Misfit {
        /// Which map.
        map: &'static str,
        /// What does not go.
        why: Misfit,
    },
    /// Tables are handed on as they are.
    #[error("its tables have another form")]
    Tables,
    /// An agent ended while it put it in place.
    #[error("the table of frontend {0} is not pinned")]
    Table(u32),
    /// A call failed.
    #[error(transparent)]
    Sys(#[from] SysError),
    /// The programs cannot be loaded.
    #[error(transparent)]
    Load(#[from] LoadError),
    /// The egress program cannot be attached.
    #[error("no second program on egress: {0:#}")]
    Egress(anyhow::Error),
    /// bpffs refuses.
    #[error("pinning")]
    Pins(#[from] std::io::Error),
}

/// What the maps there consist of, by the agent that made them; nothing where it has not said so.
pub(crate) fn read_layout(left: &Leftover) -> Option<Layout> {
    let text = Bytes::pinned(&left.map(LAYOUT), LAYOUT).ok()?.get(&0_u32.to_ne_bytes()).ok()??;
    Layout::read(std::str::from_utf8(&text).ok()?)
}

/// What maps consist of that this agent has just made and pinned.
pub(crate) fn pinned_layout(pins: &Pins) -> Layout {
    layout_of(|name| Some(Bytes::pinned(&pins.maps().join(name), "a map").ok()?.info))
}

/// Leaves beside the maps what they consist of.
///
/// # Errors
///
/// The kernel's answer.
pub(crate) fn leave_layout(pins: &Pins, layout: &Layout) -> Result<(), SysError> {
    let text = layout.to_string();
    let map = Bytes::single(LAYOUT, text.len().max(1))?;
    map.write(&0_u32.to_ne_bytes(), text.as_bytes())?;
    let error = |source| SysError { call: "BPF_OBJ_PIN", what: LAYOUT, source };
    sys::pin(&pins.maps().join(LAYOUT), map.map().as_fd()).map_err(error)
}

/// Takes over from what is `left`, and puts the new data plane where `pins` says. `tag` tells this
/// instance's filters from another's.
///
/// # Errors
///
/// It does not go. What is left is as it was, and what was begun has to be removed.
pub(crate) fn take_over(
    pins: &Pins,
    left: &[Leftover],
    limits: &Limits,
    hook: Hook,
    tag: u32,
) -> Result<Object, TakeoverError> {
    let known: Option<Vec<_>> = left.iter().map(read_layout).collect();
    let known = known.ok_or(TakeoverError::Unknown)?;
    let began = Instant::now();
    let next = pins.next()?;
    let mut object = Object::load_for(hook, limits, Some(next.maps()))?;
    // The verifier must not run between the copies.
    let has_xdp = left.iter().any(|it| it.map(PROGRAM).exists())
        || ARRIVING.iter().any(|it| !links(left, it).is_empty());
    if has_xdp {
        object.xdp()?;
    }
    let ingress_filters = filters(left, Direction::Ingress, tag);
    let has_tc = !ingress_filters.is_empty() || !links(left, TCX_INGRESS).is_empty();
    if has_tc {
        object.tc()?;
    }
    let layout = pinned_layout(&next);
    leave_layout(&next, &layout)?;

    let mut moving = Vec::new();
    for old in left.iter().zip(&known) {
        for name in SETTLED {
            Transfer::new(old, (&next, &layout), name)?.iter_mut().try_for_each(Transfer::round)?;
        }
        for name in MOVING {
            moving.extend(Transfer::new(old, (&next, &layout), name)?);
        }
        hand_tables(old, (&next, &layout), &object.maps)?;
    }
    round(&mut moving)?;
    tell(&mut object, true)?;
    let sockets = load_sockets(&mut object, left);
    round(&mut moving)?;
    // Not before: what the old XDP program waits for to see in a reply, the old one here must note.
    let ahead = Ahead::all(object.egress()?, left, &next, tag).map_err(TakeoverError::Egress)?;

    next.go_live()?;
    // No way back from here: what fails is left out.
    let live = Instant::now();
    let places: Vec<_> = left.iter().map(|left| left.place().clone()).collect();
    show_others(&mut object, &places, &next);
    if has_xdp && let Ok(program) = object.xdp()?.fd() {
        ARRIVING.iter().for_each(|hook| lead(left, hook, program.as_fd()));
    }
    if has_tc && let Ok(program) = object.tc()?.fd() {
        lead(left, TCX_INGRESS, program.as_fd());
    }
    for filters in ingress_filters {
        // Dropping the link would detach the program.
        note(filters.install(object.tc()?).map(std::mem::forget));
    }
    for name in PROGRAMS.into_iter().filter(|_| sockets) {
        if let Ok(Ok(program)) = object.socket(name).map(|program| program.fd()) {
            lead(left, name, program.as_fd());
        }
    }
    note(round(&mut moving));
    // A processor may still have been at a packet with the old program.
    note(round(&mut moving));
    let missing = live.elapsed();
    let program = object.egress()?;
    ahead.into_iter().for_each(|one| note(one.make_way(program)));
    note(tell(&mut object, false));
    note(pins.put_in_place(&next, left));
    let records: usize = moving.iter().map(Transfer::records).sum();
    info!(
        "took over {records} records of connections in {:?}, the last within {missing:?}",
        began.elapsed()
    );
    Ok(object)
}

/// Copies what has changed since the last round.
fn round(moving: &mut [Transfer]) -> Result<(), SysError> {
    moving.iter_mut().try_for_each(Transfer::round)
}

fn note<E: Into<anyhow::Error>>(result: Result<(), E>) {
    if let Err(error) = result {
        warn!("taking over what an earlier agent left: {:#}", error.into());
    }
}

/// The pinned links at a hook.
fn links(left: &[Leftover], hook: &str) -> Vec<(u64, PathBuf)> {
    left.iter().flat_map(|left| left.links(hook)).collect()
}

/// Has the links at a hook lead to another program. One that does not is removed: then the program is
/// attached anew.
fn lead(left: &[Leftover], hook: &str, program: BorrowedFd<'_>) {
    for (_, pin) in links(left, hook) {
        if let Err(error) = update_link(&pin, program) {
            warn!("{}: {}", pin.display(), chain(&error));
            remove(&pin);
        }
    }
}

fn remove(pin: &Path) {
    if let Err(error) = std::fs::remove_file(pin) {
        warn!("{} stays behind: {error}", pin.display());
    }
}

/// Tells the programs whether records may be missing.
fn tell(object: &mut Object, missing: bool) -> Result<(), LoadError> {
    let error = |source| LoadError::Map { name: "SETTINGS", source };
    let settings = &mut object.maps.settings;
    let mut now = settings.get(&0, 0).map_err(error)?;
    now.flags = now.flags & !TAKES_OVER | if missing { TAKES_OVER } else { 0 };
    settings.set(0, now, 0).map_err(error)
}

/// Loads the programs for sockets where there are old ones: the verifier takes its time, which is not
/// to pass later. Whether they can take over.
fn load_sockets(object: &mut Object, left: &[Leftover]) -> bool {
    let wanted = PROGRAMS.into_iter().any(|name| !links(left, name).is_empty());
    wanted && PROGRAMS.into_iter().all(|name| object.socket(name).is_ok())
}
