//! An instance's programs, maps and pins: loaded anew, or taken over from an earlier agent.

use std::collections::BTreeSet;
use std::os::fd::AsFd as _;
use std::path::PathBuf;

use kube_vip_common::settings::VACATED;
use tracing::{info, warn};

use super::attach::chain;
use super::cleanup::remove_filters;
use super::closed_port::ClosedPort;
use super::object::{Hook, LoadError, Object, Unloaded, XDP, fingerprint, refused};
use super::pins::{Leftover, Pins};
use super::preload::Begun;
use super::sync::Mirror;
use super::table_pins::TablePins;
use super::takeover::{leave_layout, pinned_layout, read_layout, take_over};
use super::xdp_chain;
use crate::config::Limits;
use crate::host::capabilities;
use crate::instance::tag;

pub(crate) struct Kernel {
    pub(crate) object: Object,
    /// What the programs were loaded for.
    pub(crate) limits: Limits,
    pub(crate) mirror: Mirror,
    pub(crate) pins: Option<Pins>,
    pub(crate) closed: Option<ClosedPort>,
    /// There was nothing here of an earlier agent.
    pub(crate) begins_anew: bool,
    /// Tells this instance's filters from another's.
    pub(crate) tag: u32,
}

impl Kernel {
    pub(crate) fn open(
        instance: &str,
        limits: &Limits,
        hook: Hook,
        preloaded: Option<Begun>,
    ) -> Result<Self, LoadError> {
        let mut pins = Pins::of(instance);
        match pins.as_ref().map(Pins::close_to_others) {
            None => {
                warn!("bpffs is not mounted at /sys/fs/bpf: the data plane ends with the agent");
            }
            Some(Err(error)) => {
                warn!(
                    "{error}: others could take out what is pinned; the data plane ends with the agent"
                );
                pins = None;
            }
            Some(Ok(())) => {}
        }
        let preloaded =
            preloaded.zip(pins.as_ref()).and_then(|(it, pins)| it.put_in_place(pins, limits));
        // Without pins, programs with IPv6 could not replace these later.
        let ipv6 = limits.ipv6 || pins.is_none();
        let limits = Limits { ipv6, ..limits.clone() };
        let (mut adopt, mut taken) = (false, None);
        if let Some(found) = pins.as_ref().filter(|_| preloaded.is_none()) {
            match found.left() {
                Ok(left) if left.is_empty() => {}
                Ok(left) if found.are(&left) && fits(found, &left[0], &limits)? => adopt = true,
                Ok(left) => match take_over(found, &left, &limits, hook, tag(instance)) {
                    Ok(object) => (adopt, taken) = (true, Some(object)),
                    Err(error) => {
                        let error = chain(&error);
                        warn!(
                            "what an earlier agent left is replaced, and its connections end: {error}"
                        );
                        if let Err(error) = found.remove() {
                            warn!("{error}");
                        }
                    }
                },
                Err(error) => warn!("{found}: {error}"),
            }
            if let Err(error) = found.create() {
                warn!("nothing can be pinned: {error}; the data plane ends with the agent");
                pins = None;
            }
        }
        let object = match taken {
            Some(object) => object,
            None => {
                let load = || Object::load_for(hook, &limits, pins.as_ref().map(Pins::maps));
                let mut object = preloaded.map_or_else(load, Ok)?;
                if let Some(pins) = &pins {
                    let left = std::slice::from_ref(pins.maps());
                    show_others(&mut object, left, pins);
                }
                object
            }
        };
        if let Some(pins) = pins.as_ref().filter(|_| !adopt)
            && let Err(error) = leave_layout(pins, &pinned_layout(pins))
        {
            warn!("another version cannot take over from this one: {}", chain(&error));
        }
        let mut mirror = Mirror::new(&object.maps, &limits).map_err(LoadError::Mirror)?;
        if let Some(pins) = &pins {
            pins.note_object(&fingerprint());
            mirror.pin_tables(TablePins::beside(pins));
        }
        if adopt {
            info!("taking over what an earlier agent left");
            mirror.recover(&object.maps);
        }
        let closed =
            ClosedPort::take().inspect_err(|error| warn!("no port to refuse with: {error}")).ok();
        let (begins_anew, tag) = (!adopt, tag(instance));
        let mut kernel = Self { object, limits, mirror, pins, closed, begins_anew, tag };
        // Addresses are added before the first plan rewrites the settings.
        kernel.set_vacated(false);
        Ok(kernel)
    }

    pub(crate) fn set_vacated(&mut self, is_vacated: bool) {
        let map = &mut self.object.maps.settings;
        let written = map.get(&0, 0).and_then(|mut settings| {
            settings.flags = settings.flags & !VACATED | if is_vacated { VACATED } else { 0 };
            map.set(0, settings, 0)
        });
        if let Err(error) = written {
            warn!("failed to update SETTINGS: {}", chain(&error));
        }
    }
}

/// Takes away this agent's directory, and the programs of an earlier one.
pub(crate) fn clear(instance: &str) {
    let Some(pins) = Pins::of(instance) else { return };
    remove_filters(&pins, tag(instance), &BTreeSet::new(), &BTreeSet::new());
    if Pins::everybody().len() > 1 && capabilities::missing_for_programs().is_some() {
        // Packets of another instance may come by way of them, and who may not open them cannot give it their place.
        info!(
            "programs of an earlier agent at {pins} step aside as soon as this host speaks for a VIP"
        );
    } else if let Err(error) = pins.remove() {
        warn!("pins stay behind: {error}");
    }
}

/// Lets other instances find the XDP program, in the places of those that `left` has.
pub(crate) fn show_others(object: &mut Object, left: &[PathBuf], pins: &Pins) {
    let replaces_one = left.iter().any(|place| place.join(xdp_chain::PROGRAM).exists());
    if !object.hands_on || !object.has_xdp() && !replaces_one {
        return;
    }
    let program = object.xdp().and_then(|it| it.fd().map_err(|error| refused(XDP, &error)));
    let shown = program.map_err(|error| chain(&error)).and_then(|program| {
        xdp_chain::succeed(left, pins.maps(), program.as_fd()).map_err(|error| chain(&error))
    });
    if let Err(error) = shown {
        warn!("no other instance can share this one's interfaces: {error}");
    }
}

/// Whether the pinned maps are what new ones would be.
fn fits(pins: &Pins, left: &Leftover, limits: &Limits) -> Result<bool, LoadError> {
    let wanted = Unloaded::make(limits)?;
    let layout = wanted.layout();
    let same = match read_layout(left) {
        Some(known) => known == layout,
        // The first agents did not say so; their layout has this number.
        None => leave_layout(pins, &layout).is_ok(),
    };
    Ok(same && pins.fit(|name| wanted.info(name)))
}
