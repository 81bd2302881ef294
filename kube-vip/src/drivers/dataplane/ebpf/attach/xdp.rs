//! Attaches the XDP program: by a link of its own, or behind another instance's program.

use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail};
use aya::programs::ProgramError;
use aya::programs::links::FdLink;
use aya::programs::xdp::XdpMode;

use super::{Ingress, Target, adopt};
use crate::drivers::dataplane::ebpf::kernel::publish_xdp_program;
use crate::drivers::dataplane::ebpf::object::Object;
use crate::drivers::dataplane::ebpf::pins::{XDP_GENERIC, XDP_NATIVE};
use crate::drivers::dataplane::ebpf::sys;
use crate::drivers::dataplane::ebpf::xdp_chain::ChainPosition;

/// The attached program. Dropping it detaches the program, unless it is pinned.
pub(super) struct XdpLink {
    /// Native or generic.
    pub(super) mode: Ingress,
    position: Option<ChainPosition>,
    /// Held open, so that the link outlives its pin. `None` if chained behind another instance's program.
    link: Option<FdLink>,
}

impl XdpLink {
    /// Attaches the program, or replaces that of an earlier agent.
    pub(super) fn attach(object: &mut Object, target: &Target<'_>, mode: Ingress) -> Result<Self> {
        // The first use loads the program. Only then can it be published.
        object.xdp()?;
        if let Some(pins) = target.pins {
            publish_xdp_program(object, std::slice::from_ref(pins.maps()), pins);
        }

        let program = object.xdp()?;
        let position = position(target);
        let pin = target.pins.map(|pins| pins.link(pin_name(mode), target.ifindex));
        if let Some(pin) = &pin
            && let Some(link) = adopt(pin, program.fd()?.as_fd())
        {
            return Ok(Self { mode, position, link: Some(link) });
        }

        let flags = if mode == Ingress::Native { XdpMode::Driver } else { XdpMode::Skb };
        let id = match program.attach_to_if_index(target.ifindex, flags) {
            Err(error) if is_occupied(&error) => return Self::share(position),
            result => result.context(pin_name(mode))?,
        };

        // If the kernel rejects a link, aya falls back to netlink. That attachment cannot be pinned, so it fails
        // here.
        let mut link = FdLink::try_from(program.take_link(id)?)?;
        if let Some(pin) = pin {
            link = link.pin(pin)?.into();
        }
        Ok(Self { mode, position, link: Some(link) })
    }

    /// Joins the chain of the instance that occupies the hook, and takes on its mode.
    fn share(position: Option<ChainPosition>) -> Result<Self> {
        let mut first_hook = None;
        if let Some(position) = &position {
            first_hook =
                position.join().context("failed to chain behind another instance's program")?;
        }

        let mode = match first_hook {
            Some(XDP_NATIVE) => Ingress::Native,
            Some(_) => Ingress::Generic,
            None => bail!("another XDP program is attached (`bpftool net` shows it)"),
        };
        Ok(Self { mode, position, link: None })
    }

    pub(super) fn is_detached(&self, target: &Target<'_>) -> bool {
        if self.link.is_none()
            && let Some(position) = &self.position
        {
            return !position.is_held();
        }
        target.pins.is_some_and(|pins| pins.is_detached(pin_name(self.mode), target.ifindex))
    }

    pub(super) fn detach(self) -> Result<()> {
        if let Some(position) = &self.position {
            position.leave()?;
        }
        Ok(())
    }
}

/// The mode of the instance's pinned link.
pub(super) fn pinned_mode(target: &Target<'_>) -> Option<Ingress> {
    let pins = target.pins?;
    [Ingress::Native, Ingress::Generic]
        .into_iter()
        .find(|mode| pins.link(pin_name(*mode), target.ifindex).exists())
}

/// Detaches the program that an earlier agent left, if there is one.
pub(super) fn detach_inherited(target: &Target<'_>) -> Result<()> {
    let Some(pins) = target.pins else { return Ok(()) };

    // Hold the link open while its pin is removed. Closing the last descriptor then detaches at once, whereas removing
    // a pin alone does so later.
    let pin = pinned_mode(target).map(|mode| pins.link(pin_name(mode), target.ifindex));
    let _link = pin.map(|pin| sys::open_pinned(&pin));

    if let Some(position) = position(target) {
        position.leave()?;
    }
    Ok(())
}

fn position(target: &Target<'_>) -> Option<ChainPosition> {
    target.pins.map(|pins| ChainPosition { place: pins.maps().clone(), ifindex: target.ifindex })
}

fn pin_name(mode: Ingress) -> &'static str {
    if mode == Ingress::Native { XDP_NATIVE } else { XDP_GENERIC }
}

fn is_occupied(error: &ProgramError) -> bool {
    let ProgramError::SyscallError(error) = error else { return false };
    matches!(error.io_error.raw_os_error(), Some(libc::EBUSY | libc::EEXIST))
}
