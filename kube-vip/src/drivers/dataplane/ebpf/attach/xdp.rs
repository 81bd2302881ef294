//! Attaches the XDP program: by a link of its own, or behind another instance's program.

use std::os::fd::AsFd as _;

use anyhow::{Context as _, Result, bail};
use aya::programs::ProgramError;
use aya::programs::links::FdLink;
use aya::programs::xdp::XdpMode;

use super::{Ingress, Target, adopt_link};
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
    /// Attaches the XDP program in `mode` (native or generic), or replaces the program in an earlier agent's pinned
    /// link. An interface has only one XDP hook. If another kube-vip instance occupies it, this one is chained behind
    /// that instance's program.
    pub(super) fn attach(object: &mut Object, target: &Target<'_>, mode: Ingress) -> Result<Self> {
        // The first access loads the program. Then pin it, so that other kube-vip instances can chain to it.
        object.xdp()?;
        if let Some(pins) = target.pins {
            // An earlier agent's program, which this one replaces, is pinned in the same directory.
            let old_directories = std::slice::from_ref(pins.maps());
            publish_xdp_program(object, old_directories, pins);
        }

        let program = object.xdp()?;
        let position = chain_position(target);
        let pin = target.pins.map(|pins| pins.link(pin_name(mode), target.ifindex));
        if let Some(pin) = &pin
            && let Some(inherited_link) = adopt_link(pin, program.fd()?.as_fd())
        {
            return Ok(Self { mode, position, link: Some(inherited_link) });
        }

        let flags = if mode == Ingress::Native { XdpMode::Driver } else { XdpMode::Skb };
        let link_id = match program.attach(target.ifindex, flags) {
            Err(error) if is_occupied(&error) => return Self::chain_behind_occupant(position),
            result => result.context(pin_name(mode))?,
        };

        // If the kernel rejects a BPF link, aya falls back to netlink. We cannot use such an attachment, because it
        // cannot be pinned. This conversion turns it into an error.
        let mut link = FdLink::try_from(program.take_link(link_id)?)?;
        if let Some(pin) = pin {
            link = link.pin(pin)?.into();
        }
        Ok(Self { mode, position, link: Some(link) })
    }

    /// Makes the kube-vip instance that occupies the interface's XDP hook tail-call this instance's program. The result
    /// has the occupant's mode, native or generic.
    ///
    /// Fails if the occupant is not kube-vip. Also fails if `position` is `None`, which means that this instance has no
    /// pins, and so cannot be chained.
    fn chain_behind_occupant(position: Option<ChainPosition>) -> Result<Self> {
        let mut occupied_hook = None;

        // `join` returns the occupant's hook, or `None` if no kube-vip instance occupies one.
        if let Some(position) = &position {
            occupied_hook =
                position.join().context("failed to chain behind another instance's program")?;
        }

        let mode = match occupied_hook {
            Some(XDP_NATIVE) => Ingress::Native,
            Some(_) => Ingress::Generic,
            None => bail!("another XDP program is attached (`bpftool net` shows it)"),
        };
        Ok(Self { mode, position, link: None })
    }

    /// Whether the program no longer receives frames. A program without a link of its own is chained behind another
    /// instance's, so the chain is checked instead of the link.
    pub(super) fn is_detached(&self, target: &Target<'_>) -> bool {
        if self.link.is_none()
            && let Some(position) = &self.position
        {
            return !position.receives_frames();
        }
        target.pins.is_some_and(|pins| pins.is_detached(pin_name(self.mode), target.ifindex))
    }

    /// Detaches the program. If it is pinned, this takes it out of the interface's chain of kube-vip XDP programs.
    pub(super) fn detach(self) -> Result<()> {
        if let Some(position) = &self.position {
            position.leave()?;
        }
        Ok(())
    }
}

/// Whether this instance's pinned XDP link on the interface is native or generic; `None` if it has no such link.
pub(super) fn pinned_mode(target: &Target<'_>) -> Option<Ingress> {
    let pins = target.pins?;
    [Ingress::Native, Ingress::Generic]
        .into_iter()
        .find(|mode| pins.link(pin_name(*mode), target.ifindex).exists())
}

/// Detaches the XDP program that an earlier agent left on the interface, if there is one.
pub(super) fn detach_inherited(target: &Target<'_>) -> Result<()> {
    let Some(pins) = target.pins else { return Ok(()) };

    // Hold the link open until this function returns. Closing it then detaches the program at once. If the link were
    // only unpinned, the kernel would detach the program some time later.
    let pin = pinned_mode(target).map(|mode| pins.link(pin_name(mode), target.ifindex));
    let _open_link = pin.map(|pin| sys::open_pinned(&pin));

    // Several kube-vip instances can share one link, because their programs tail-call each other in a chain. `leave`
    // hands the link to the next instance in that chain, or unpins it if there is none.
    if let Some(position) = chain_position(target) {
        position.leave()?;
    }
    Ok(())
}

fn chain_position(target: &Target<'_>) -> Option<ChainPosition> {
    target
        .pins
        .map(|pins| ChainPosition { map_directory: pins.maps().clone(), ifindex: target.ifindex })
}

fn pin_name(mode: Ingress) -> &'static str {
    if mode == Ingress::Native { XDP_NATIVE } else { XDP_GENERIC }
}

fn is_occupied(error: &ProgramError) -> bool {
    let ProgramError::SyscallError(error) = error else { return false };
    matches!(error.io_error.raw_os_error(), Some(libc::EBUSY | libc::EEXIST))
}
