//! Loads an instance's eBPF programs and maps, or takes them over from a previous agent.

use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use kube_vip_common::settings::VACATED;
use tracing::{info, warn};

use super::attach::chain;
use super::cleanup::remove_all_filters;
use super::closed_port::ClosedPort;
use super::flow_tables::{FlowTables, Monitor, sizes};
use super::object::{Hook, LoadError, Object, TemplateMaps, XDP, fingerprint, load_error};
use super::pins::{Leftover, Pins};
use super::preload::PreloadedPrograms;
use super::sync::{Changes, MapSync, SyncError};
use super::sys::MapInfo;
use super::table_pins::TablePins;
use super::takeover::{layout_of_pinned_maps, pin_layout, read_layout, take_over};
use super::{verified, xdp_chain};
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
        let mut pins = open_root_only_pins(instance);

        // `promote` moves the pins of preloaded programs into place. It discards them if they have other limits.
        let preloaded = match (preloaded, &pins) {
            (Some(programs), Some(pins)) => programs.promote(pins, limits),
            _ => None,
        };

        let ipv6 = must_start_with_ipv6(limits, pins.as_ref());
        let mut limits = Limits { ipv6, ..limits.clone() };

        // The tag tells this instance's TC filters from those of other instances.
        let tag = tag(instance);

        // Programs are preloaded only if no previous agent has left any pins.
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
        if started_empty && let Some(pins) = &pins {
            pin_layout_of_new_maps(pins);
        }

        let map_sync = start_map_sync(&object, &limits, pins.as_ref(), started_empty)?;

        // To reset a connection, the programs redirect its segments to this port, on which nothing listens.
        let closed_port = reserve_closed_port();
        // If the tables cannot be watched, this gives them their full size and records that in `limits`.
        let monitor = watch_flow_tables(&mut object, pins.as_ref(), &mut limits)?;

        let mut kernel = Self {
            object,
            limits,
            retention: Retention::default(),
            map_sync,
            pins,
            closed: closed_port,
            started_empty,
            tag,
            _monitor: monitor,
        };
        // An exiting agent may set the flag "vacated", which makes the programs yield to other load balancers. Clear it
        // here, because addresses are added before the first plan rewrites the settings.
        kernel.set_vacated(false);
        Ok(kernel)
    }

    /// Writes the plan `desired` to the eBPF maps, extended by those parts of earlier plans that are retained for a
    /// while.
    pub(crate) fn update_maps(&mut self, desired: &DataPlane) -> Result<Changes, SyncError> {
        let (plan, retained) =
            self.retention.extend(desired, self.map_sync.state(), Instant::now());
        self.map_sync.set_retained(retained);

        // To reset a connection, the programs redirect its segments to this port, on which nothing listens.
        let closed_port = self.closed.as_ref().map_or(0, ClosedPort::number);
        self.map_sync.apply(&mut self.object.maps, &plan, closed_port)
    }

    /// The time until [`update_maps`](Self::update_maps) must run again, even if the plan is unchanged.
    pub(crate) fn changes_in(&self) -> Option<Duration> {
        // `retention` keeps parts of earlier plans, such as removed ports, in the maps for a while.
        let deadlines = [self.retention.next_deadline(), self.map_sync.next_deadline()];
        let earliest = deadlines.into_iter().flatten().min()?;
        Some(earliest.saturating_duration_since(Instant::now()))
    }

    /// Sets or clears the flag that tells the programs that the agent has exited, and has left nothing that attracts
    /// traffic for a VIP. They then yield at once to another load balancer on this host.
    pub(crate) fn set_vacated(&mut self, is_vacated: bool) {
        let map = &mut self.object.maps.settings;
        let written = map.get(&0, 0).and_then(|mut settings| {
            if is_vacated {
                settings.flags |= VACATED;
            } else {
                settings.flags &= !VACATED;
            }
            map.set(0, &settings, 0)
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
fn open_root_only_pins(instance: &str) -> Option<Pins> {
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

/// Decides what becomes of the data plane that a previous agent has pinned. Its maps are reused if they are compatible.
/// Otherwise their entries are migrated to new maps, and if that fails too, everything is removed.
fn inherit(pins: &Pins, limits: &Limits, hook: Hook, tag: u32) -> Result<Inheritance, LoadError> {
    // The previous agent may have exited while it was growing a flow table.
    if let Err(error) = FlowTables::recover(pins.maps()) {
        warn!(error = %chain(&error), "failed to finish growing a flow table; recent connections may be lost");
    }

    let leftovers = match pins.prune_and_list_leftovers() {
        Ok(leftovers) => leftovers,
        Err(error) => {
            warn!(path = %pins, %error, "failed to read the pin directory");
            return Ok(Inheritance::Nothing);
        }
    };
    if leftovers.is_empty() {
        return Ok(Inheritance::Nothing);
    }
    if let [only_leftover] = leftovers.as_slice()
        && pins.has_current_version(only_leftover)
        && can_reuse_maps(pins, only_leftover, limits)?
    {
        return Ok(Inheritance::Maps);
    }

    match take_over(pins, &leftovers, limits, hook, tag) {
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

/// Whether the first programs must include IPv6. Otherwise they are replaced in the background if `limits` need it.
fn must_start_with_ipv6(limits: &Limits, pins: Option<&Pins>) -> bool {
    // The programs can be replaced later only if their maps are pinned.
    let Some(pins) = pins else { return true };

    // A previous agent that ran without IPv6 may have lacked the memory for it. If loading failed at startup, all of
    // its connections would end.
    limits.ipv6 && !verified::has_ipv4_only_programs(pins.maps())
}

/// Pins a description of the new maps' fields, which a later version needs to convert their entries. Logs a failure.
fn pin_layout_of_new_maps(pins: &Pins) {
    let layout = layout_of_pinned_maps(pins);
    if let Err(error) = pin_layout(pins, &layout) {
        warn!(error = %chain(&error), "failed to pin the map layout; an upgrade will drop connections");
    }
}

/// Creates the [`MapSync`] that keeps the eBPF maps in line with the plan, and pins the programs for the next agent.
/// Unless the maps `started_empty`, it recovers the previous agent's state from them.
fn start_map_sync(
    object: &Object,
    limits: &Limits,
    pins: Option<&Pins>,
    started_empty: bool,
) -> Result<MapSync, LoadError> {
    let mut map_sync = MapSync::new(&object.maps, limits).map_err(LoadError::Mirror)?;

    if let Some(pins) = pins {
        pins.record_object(&fingerprint());
        object.pin_programs(limits, pins.maps());
        map_sync.set_table_pins(TablePins::create(pins));
    }
    if !started_empty {
        info!("taking over the previous agent's data plane");
        map_sync.recover(&object.maps);
    }
    Ok(map_sync)
}

/// Loads the programs unless they are preloaded, and publishes the XDP program so that other kube-vip instances can
/// chain to it.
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

/// Reserves a TCP port on which nothing listens, so that the kernel resets the segments that the programs redirect
/// there. Logs a failure.
fn reserve_closed_port() -> Option<ClosedPort> {
    ClosedPort::take()
        .inspect_err(|error| warn!(%error, "failed to reserve the closed port used for TCP resets"))
        .ok()
}

/// Starts the thread that resizes the flow tables. If that fails, clears `limits.grows`, gives the tables their full
/// size at once, and returns `None`.
fn watch_flow_tables(
    object: &mut Object,
    pins: Option<&Pins>,
    limits: &mut Limits,
) -> Result<Option<Monitor>, LoadError> {
    let maps = &mut object.maps;
    // Close the handles to the initial tables. Otherwise a resize could not free their memory.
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

/// Removes what a previous agent of this instance has left in the kernel: its clsact filters, and its pin directory,
/// which detaches its other programs. The pins stay if other kube-vip instances exist and this process lacks the
/// capabilities for eBPF.
pub(crate) fn clear(instance: &str) {
    let Some(pins) = Pins::of(instance) else { return };
    remove_all_filters(&pins, tag(instance));

    let has_other_instances = Pins::instance_dirs().len() > 1;
    if has_other_instances && capabilities::missing_for_ebpf().is_some() {
        // The old XDP program may tail-call that of another instance. Taking it out of that chain without cutting the
        // other program off needs the eBPF capabilities.
        info!(
            path = %pins,
            "keeping a previous agent's eBPF programs; they yield once this host announces a VIP"
        );
    } else if let Err(error) = pins.remove() {
        warn!(%error, "failed to remove the bpffs pins");
    }
}

/// Pins the XDP program, so that several kube-vip instances on one interface can chain their programs by tail calls.
/// `old_directories` hold the pins of this instance's earlier programs. Other instances' calls to those are redirected
/// to the new program.
///
/// Does nothing if the kernel does not allow the program to make tail calls, or if XDP is unused: the program is not
/// loaded, and there is no old one to replace.
pub(crate) fn publish_xdp_program(object: &mut Object, old_directories: &[PathBuf], pins: &Pins) {
    let has_old_program =
        old_directories.iter().any(|directory| directory.join(xdp_chain::PROGRAM).exists());
    let is_needed = object.is_xdp_loaded() || has_old_program;
    if !object.has_tail_calls || !is_needed {
        return;
    }

    if let Err(error) = replace_xdp_program(object, old_directories, pins) {
        let error_with_causes = chain(&*error);
        warn!(error = %error_with_causes, "failed to pin the XDP program; other instances cannot share its interfaces");
    }
}

/// Loads the XDP program if needed, pins it, and puts it in place of this instance's programs from `old_directories` in
/// the chains of XDP programs.
fn replace_xdp_program(
    object: &mut Object,
    old_directories: &[PathBuf],
    pins: &Pins,
) -> anyhow::Result<()> {
    let program = object.xdp()?.fd().map_err(|error| load_error(XDP, &error))?;
    xdp_chain::replace_old_programs(old_directories, pins.maps(), program.as_fd())?;
    Ok(())
}

/// Whether the maps that a previous agent has pinned (`leftover`) have the layout and sizes that this build needs. Pins
/// the layout description if it is missing.
fn can_reuse_maps(pins: &Pins, leftover: &Leftover, limits: &Limits) -> Result<bool, LoadError> {
    // These are this build's maps, created without programs only for this comparison.
    let template_maps = TemplateMaps::create(limits)?;
    let layout = template_maps.layout();
    let has_same_layout = match read_layout(leftover) {
        Some(old_layout) => old_layout == layout,
        // Early releases pinned no description, but the version in their directory's name implies this layout. So the
        // maps can be reused, provided that the description can be added.
        None => pin_layout(pins, &layout).is_ok(),
    };
    if !has_same_layout {
        return Ok(false);
    }

    // An attempt to add IPv6 grows the tables for it first, and they stay so if the programs then fail to load.
    let may_have_ipv6_tables = limits.ipv6 || verified::has_ipv4_only_programs(pins.maps());
    let largest = Limits { ipv6: may_have_ipv6_tables, ..limits.clone() };

    Ok(pins.maps_match(|name, pinned_size| {
        expected_map_info(&template_maps, name, pinned_size, &largest)
    }))
}

/// Returns the properties that make the pinned map `name` reusable. They are those of this build's map, except that a
/// flow table may have any size between its initial and its full one. `pinned_size` is the pinned map's `max_entries`.
fn expected_map_info(
    template_maps: &TemplateMaps,
    name: &str,
    pinned_size: u32,
    limits: &Limits,
) -> Option<MapInfo> {
    let mut info = template_maps.info(name)?;

    let flow_table = sizes::all().find(|(_, spec)| spec.name == name);
    if let Some((group, spec)) = flow_table {
        let initial_size = info.max_entries;
        let full_size = sizes::full_size(group, spec, limits);
        // Clamping leaves an acceptable size unchanged, so only then does the result match the pinned map.
        info.max_entries = pinned_size.max(initial_size).min(full_size);
    }
    Some(info)
}
