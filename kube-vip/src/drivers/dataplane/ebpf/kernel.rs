//! Loads an instance's eBPF programs and maps, or takes them over from a previous agent.

use std::collections::BTreeSet;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kube_vip_common::settings::VACATED;
use tracing::{info, warn};

use super::attach::chain;
use super::cleanup::remove_filters;
use super::closed_port::ClosedPort;
use super::flow_tables::{FlowTables, Monitor, sizes};
use super::object::{Hook, LoadError, Object, Unloaded, XDP, fingerprint, load_error};
use super::pins::{Leftover, Pins};
use super::preload::PreloadedPrograms;
use super::sync::{Changes, MapSync, SyncError};
use super::table_pins::TablePins;
use super::takeover::{pin_layout, pinned_layout, read_layout, take_over};
use super::xdp_chain;
use crate::config::Limits;
use crate::instance::tag;
use crate::linux::capabilities;
use crate::plan::{DataPlane, Retention};

pub(crate) struct Kernel {
    pub(crate) object: Object,
    /// The limits with which the programs were loaded.
    pub(crate) limits: Limits,
    pub(crate) retention: Retention,
    pub(crate) map_sync: MapSync,
    pub(crate) pins: Option<Pins>,
    pub(crate) closed: Option<ClosedPort>,
    /// No state was inherited from a previous agent.
    pub(crate) started_empty: bool,
    /// Distinguishes this instance's filters from another's.
    pub(crate) tag: u32,
    _monitor: Option<Monitor>,
}

impl Kernel {
    /// Loads the programs, or uses the preloaded ones, and continues with a previous agent's maps if there are any.
    pub(crate) fn open(
        instance: &str,
        limits: &Limits,
        hook: Hook,
        preloaded: Option<PreloadedPrograms>,
    ) -> Result<Self, LoadError> {
        let mut pins = secure_pins(instance);
        let preloaded = preloaded
            .zip(pins.as_ref())
            .and_then(|(programs, pins)| programs.promote(pins, limits));

        // Without pins, programs with IPv6 could not replace these later.
        let ipv6 = limits.ipv6 || pins.is_none();
        let mut limits = Limits { ipv6, ..limits.clone() };
        let tag = tag(instance);

        let inheritance = match preloaded {
            Some(_) => Inheritance::Nothing,
            None => prepare_pins(&mut pins, &limits, hook, tag)?,
        };
        let started_empty = matches!(inheritance, Inheritance::Nothing);
        let mut object = match inheritance {
            Inheritance::Migrated(object) => *object,
            Inheritance::Nothing | Inheritance::Maps => {
                load(preloaded, hook, &limits, pins.as_ref())?
            }
        };
        if started_empty
            && let Some(pins) = &pins
            && let Err(error) = pin_layout(pins, &pinned_layout(pins))
        {
            warn!(error = %chain(&error), "failed to pin the map layout; an upgrade will drop connections");
        }

        let mut map_sync = MapSync::new(&object.maps, &limits).map_err(LoadError::Mirror)?;
        if let Some(pins) = &pins {
            pins.record_object(&fingerprint());
            object.pin_programs(&limits, pins.maps());
            map_sync.pin_tables(TablePins::create(pins));
        }
        if !started_empty {
            info!("taking over the previous agent's data plane");
            map_sync.recover(&object.maps);
        }

        let closed = reserve_closed_port();
        let monitor = watch_flow_tables(&mut object, pins.as_ref(), &mut limits)?;

        let mut kernel = Self {
            object,
            limits,
            retention: Retention::default(),
            map_sync,
            pins,
            closed,
            started_empty,
            tag,
            _monitor: monitor,
        };
        // Addresses are added before the first plan rewrites the settings.
        kernel.set_vacated(false);
        Ok(kernel)
    }

    /// Writes `desired`, and what is kept of earlier plans, to the maps.
    pub(crate) fn update_maps(&mut self, desired: &DataPlane) -> Result<Changes, SyncError> {
        let (plan, retained) =
            self.retention.extend(desired, self.map_sync.state(), Instant::now());
        self.map_sync.set_retained(retained);

        let closed = self.closed.as_ref().map_or(0, ClosedPort::number);
        self.map_sync.apply(&mut self.object.maps, &plan, closed)
    }

    /// The time after which [`update_maps`](Self::update_maps) has work even if the plan is unchanged.
    pub(crate) fn changes_in(&self) -> Option<Duration> {
        let deadlines = [self.retention.next_deadline(), self.map_sync.next_deadline()];
        let earliest = deadlines.into_iter().flatten().min()?;
        Some(earliest.saturating_duration_since(Instant::now()))
    }

    pub(crate) fn set_vacated(&mut self, is_vacated: bool) {
        let map = &mut self.object.maps.settings;
        let written = map.get(&0, 0).and_then(|mut settings| {
            if is_vacated {
                settings.flags |= VACATED;
            } else {
                settings.flags &= !VACATED;
            }
            map.set(0, settings, 0)
        });

        if let Err(error) = written {
            warn!(error = %chain(&error), "failed to update SETTINGS");
        }
    }
}

/// What remains of a previous agent's data plane.
enum Inheritance {
    Nothing,
    /// The pinned maps can be used as they are.
    Maps,
    /// New programs and maps have taken over the entries and links.
    Migrated(Box<Object>),
}

/// The instance's pins; `None` if bpffs is missing, or cannot be restricted to root.
fn secure_pins(instance: &str) -> Option<Pins> {
    let Some(pins) = Pins::of(instance) else {
        warn!("bpffs is not mounted at /sys/fs/bpf; the data plane stops when the agent exits");
        return None;
    };

    if let Err(error) = pins.restrict_to_root() {
        warn!(
            %error,
            "failed to restrict access to the pin directory; the data plane stops when the agent exits"
        );
        return None;
    }
    Some(pins)
}

/// Inherits what a previous agent has pinned, and creates the pin directory. Clears `pins` if creating it fails.
fn prepare_pins(
    pins: &mut Option<Pins>,
    limits: &Limits,
    hook: Hook,
    tag: u32,
) -> Result<Inheritance, LoadError> {
    let Some(directory) = pins.as_ref() else { return Ok(Inheritance::Nothing) };
    let inheritance = inherit(directory, limits, hook, tag)?;

    if let Err(error) = directory.create() {
        warn!(%error, "failed to create the pin directory; the data plane stops when the agent exits");
        *pins = None;
    }
    Ok(inheritance)
}

/// Keeps the data plane that a previous agent has left, migrates it, or else removes it.
fn inherit(pins: &Pins, limits: &Limits, hook: Hook, tag: u32) -> Result<Inheritance, LoadError> {
    if let Err(error) = FlowTables::recover(pins.maps()) {
        warn!(error = %chain(&error), "failed to finish growing a flow table; recent connections may be lost");
    }

    let left = match pins.leftovers() {
        Ok(left) => left,
        Err(error) => {
            warn!(path = %pins, %error, "failed to read the pin directory");
            return Ok(Inheritance::Nothing);
        }
    };
    if left.is_empty() {
        return Ok(Inheritance::Nothing);
    }
    if pins.is_only_leftover(&left) && fits(pins, &left[0], limits)? {
        return Ok(Inheritance::Maps);
    }

    match take_over(pins, &left, limits, hook, tag) {
        Ok(object) => Ok(Inheritance::Migrated(Box::new(object))),
        Err(error) => {
            warn!(
                error = %chain(&error),
                "failed to take over the previous data plane; replacing it and dropping its connections"
            );
            if let Err(error) = pins.remove() {
                warn!(%error, "failed to remove the bpffs pins");
            }
            Ok(Inheritance::Nothing)
        }
    }
}

/// Loads the programs unless they are preloaded, and publishes the XDP program.
fn load(
    preloaded: Option<Object>,
    hook: Hook,
    limits: &Limits,
    pins: Option<&Pins>,
) -> Result<Object, LoadError> {
    let mut object = match preloaded {
        Some(object) => object,
        None => Object::load_for(hook, limits, pins.map(Pins::maps))?,
    };

    if let Some(pins) = pins {
        publish_xdp_program(&mut object, std::slice::from_ref(pins.maps()), pins);
    }
    Ok(object)
}

/// Reserves a port on which nothing listens, and logs a failure.
fn reserve_closed_port() -> Option<ClosedPort> {
    ClosedPort::take()
        .inspect_err(|error| warn!(%error, "failed to reserve the closed port used for TCP resets"))
        .ok()
}

/// Starts the thread that resizes the flow tables. If that fails, they get their full size at once.
fn watch_flow_tables(
    object: &mut Object,
    pins: Option<&Pins>,
    limits: &mut Limits,
) -> Result<Option<Monitor>, LoadError> {
    let maps = &mut object.maps;
    maps.release_flow_tables().map_err(|source| LoadError::Map { name: "FLOWS4", source })?;
    maps.flow_tables.set_pins(pins.map(Pins::maps));

    match Monitor::start(&maps.flow_tables) {
        Ok(monitor) => Ok(Some(monitor)),
        Err(error) => {
            warn!("failed to watch the flow tables; allocating them whole: {error:#}");
            limits.grows = false;
            maps.flow_tables.raise_limits(limits)?;
            Ok(None)
        }
    }
}

/// Removes the instance's pin directory, and any programs of a previous agent.
pub(crate) fn clear(instance: &str) {
    let Some(pins) = Pins::of(instance) else { return };
    remove_filters(&pins, tag(instance), &BTreeSet::new(), &BTreeSet::new());

    if Pins::instance_dirs().len() > 1 && capabilities::missing_for_ebpf().is_some() {
        // Another instance may be chained behind the old program, and unlinking it safely needs BPF capabilities.
        info!(
            path = %pins,
            "keeping a previous agent's eBPF programs; they yield once this host announces a VIP"
        );
    } else if let Err(error) = pins.remove() {
        warn!(%error, "failed to remove the bpffs pins");
    }
}

/// Pins the XDP program for other instances, and substitutes it in their chains for the programs pinned in `left`.
pub(crate) fn publish_xdp_program(object: &mut Object, left: &[PathBuf], pins: &Pins) {
    let replaces_one = left.iter().any(|place| place.join(xdp_chain::PROGRAM).exists());
    let is_needed = object.has_xdp() || replaces_one;
    if !object.has_tail_calls || !is_needed {
        return;
    }

    if let Err(error) = replace_xdp_program(object, left, pins) {
        warn!(error = %chain(&*error), "failed to pin the XDP program; other instances cannot share its interfaces");
    }
}

fn replace_xdp_program(object: &mut Object, left: &[PathBuf], pins: &Pins) -> anyhow::Result<()> {
    let program = object.xdp()?.fd().map_err(|error| load_error(XDP, &error))?;
    xdp_chain::replace_predecessor(left, pins.maps(), program.as_fd())?;
    Ok(())
}

/// Whether the pinned maps have the required layout and sizes. Pins the layout description if it is missing.
fn fits(pins: &Pins, left: &Leftover, limits: &Limits) -> Result<bool, LoadError> {
    let wanted = Unloaded::make(limits)?;
    let layout = wanted.layout();
    let has_same_layout = match read_layout(left) {
        Some(known) => known == layout,
        // Early releases pinned no layout description; their directory's version number implies this one.
        None => pin_layout(pins, &layout).is_ok(),
    };
    if !has_same_layout {
        return Ok(false);
    }

    Ok(pins.maps_match(|name, pinned_entries| {
        let mut info = wanted.info(name)?;
        if let Some((group, spec)) = sizes::all().find(|(_, spec)| spec.name == name) {
            // The table may have grown.
            let full_size = sizes::entries(group, spec, limits, u32::MAX);
            info.max_entries = pinned_entries.max(info.max_entries).min(full_size);
        }
        Some(info)
    }))
}
