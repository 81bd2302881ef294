//! Attaches a TC program ahead of those of other products, which may end the chain with `TC_ACT_OK`.

use std::ffi::CString;
use std::fs;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use aya::programs::links::FdLink;
use aya::programs::tc::{SchedClassifierLink, TcAttach, qdisc_add_clsact};
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};

use super::clsact::Filters;
use super::{Target, adopt_link};
use crate::drivers::dataplane::ebpf::object::{Direction, Object};
use crate::drivers::dataplane::ebpf::pins::{Pins, TCX_EGRESS, TCX_INGRESS};
use crate::drivers::dataplane::ebpf::sys;
use crate::linux::tc_filters::has_ingress_qdisc;

impl From<Direction> for TcAttachType {
    fn from(direction: Direction) -> Self {
        match direction {
            Direction::Ingress => Self::Ingress,
            Direction::Egress => Self::Egress,
        }
    }
}

/// The position of a program in its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    /// Only other instances of kube-vip run before it.
    First,
    /// A foreign program runs before it.
    Behind,
    Detached,
}

/// An attached program. Dropping it detaches the program, unless it is pinned.
pub(super) struct TcLink {
    direction: Direction,
    handle: Handle,
    /// The clsact qdisc was added for it.
    pub(super) added_qdisc: bool,
}

enum Handle {
    Tcx { _link: FdLink, program_id: u32, pin: Option<PathBuf> },
    Clsact(SchedClassifierLink),
}

impl TcLink {
    /// Attaches the program, or replaces that of an earlier agent in its position.
    pub(super) fn attach(
        object: &mut Object,
        target: &Target<'_>,
        direction: Direction,
    ) -> Result<Self> {
        Self::attach_program(object.classifier(direction)?, target, direction)
    }

    /// Attaches a TC program with TCX if the kernel has it, and otherwise as a clsact filter.
    pub(super) fn attach_program(
        program: &mut SchedClassifier,
        target: &Target<'_>,
        direction: Direction,
    ) -> Result<Self> {
        if !is_clsact_forced()
            && let Some(link) = Self::attach_tcx(program, target, direction)?
        {
            return Ok(link);
        }
        Self::attach_clsact(program, target, direction)
    }

    /// Attaches `program` with TCX: takes over the link that an earlier agent has pinned, or else attaches a new link
    /// ahead of all other programs. Returns `None` if the kernel refuses the new link, as it does before Linux 6.6.
    fn attach_tcx(
        program: &mut SchedClassifier,
        target: &Target<'_>,
        direction: Direction,
    ) -> Result<Option<Self>> {
        let pin = tcx_pin_path(target, direction);
        let program_fd = program.fd()?.as_fd();

        let inherited_link = pin.as_deref().and_then(|pin| adopt_link(pin, program_fd));
        let link = match inherited_link {
            Some(link) => link,
            None => {
                let Ok(link) = attach_first(program, target.name, direction) else {
                    return Ok(None);
                };
                replace_pin(link, pin.as_deref())?
            }
        };

        let handle = Handle::Tcx { _link: link, program_id: kernel_id(program)?, pin };
        Ok(Some(Self { direction, handle, added_qdisc: false }))
    }

    /// Installs the program as a clsact filter, and adds the qdisc if it is missing. Fails for egress if the interface
    /// has an ingress qdisc, which excludes a clsact qdisc.
    fn attach_clsact(
        program: &mut SchedClassifier,
        target: &Target<'_>,
        direction: Direction,
    ) -> Result<Self> {
        if direction == Direction::Egress && has_ingress_qdisc(target.ifindex) {
            bail!(ingress_qdisc_error(target.name));
        }

        let added_qdisc = qdisc_add_clsact(target.ifindex).is_ok();
        // Filters and qdiscs cannot be pinned, so markers in the pin directory tell a later agent what to clean up.
        if let Some(pins) = target.pins {
            pins.record_filter(target.ifindex);
            if added_qdisc {
                pins.record_qdisc(target.ifindex);
            }
        }

        let link = Filters::read(target.name, direction, target.tag)?.install(program)?;
        // The filter replaces any TCX link of an earlier agent.
        if let Some(tcx_pin) = tcx_pin_path(target, direction) {
            let _ = fs::remove_file(tcx_pin);
        }
        Ok(Self { direction, handle: Handle::Clsact(link), added_qdisc })
    }

    pub(super) fn is_tcx(&self) -> bool {
        matches!(self.handle, Handle::Tcx { .. })
    }

    /// Asks the kernel for the program's position in its chain. A failed query counts as [`Order::First`], which needs
    /// no repair.
    pub(super) fn query_position(&self, target: &Target<'_>) -> Order {
        match self.handle {
            Handle::Tcx { program_id, .. } => tcx_order(program_id, target.ifindex, self.direction),
            Handle::Clsact(_) => match Filters::read(target.name, self.direction, target.tag) {
                Ok(filters) => filters.order(),
                Err(_) => Order::First,
            },
        }
    }

    /// Asks the kernel whether the program is missing from the interface's TC chain.
    pub(super) fn is_detached(&self, target: &Target<'_>) -> bool {
        self.query_position(target) == Order::Detached
    }

    /// Moves the program to the front of its TC chain. It is attached there before it is detached from its old
    /// position, so that no packet misses it.
    pub(super) fn move_first(&mut self, object: &mut Object, target: &Target<'_>) -> Result<()> {
        let mut program = object.classifier(self.direction)?;

        let new_handle = match &self.handle {
            Handle::Clsact(_) => {
                let filters = Filters::read(target.name, self.direction, target.tag)?;
                Handle::Clsact(filters.prepend(program)?)
            }
            Handle::Tcx { program_id: attached_id, pin, .. } => {
                // TCX takes no program twice (kernel/bpf/mprog.c, `bpf_mprog_attach`), so a copy is loaded.
                if kernel_id(program)? == *attached_id {
                    object.unload_classifier(self.direction)?;
                    program = object.classifier(self.direction)?;
                }

                let link = attach_first(program, target.name, self.direction)?;
                let link = replace_pin(link, pin.as_deref())?;
                Handle::Tcx { _link: link, program_id: kernel_id(program)?, pin: pin.clone() }
            }
        };

        // Dropping the old handle detaches the program from its old position.
        self.handle = new_handle;
        Ok(())
    }

    /// Detaches the program. Dropping `self` does that, but a pinned TCX link must be unpinned first.
    pub(super) fn detach(self) -> Result<()> {
        match &self.handle {
            Handle::Tcx { pin: Some(pin), .. } if pin.exists() => Ok(fs::remove_file(pin)?),
            _ => Ok(()),
        }
    }

    /// Leaves the program attached for the next [`attach`](Self::attach). A pinned TCX link stays by itself, but
    /// dropping a clsact link would remove its filter.
    pub(super) fn keep_attached(self) {
        if let Handle::Clsact(filter) = self.handle {
            std::mem::forget(filter);
        }
    }
}

/// Whether a program is missing from an interface's TCX chain, runs behind another product's program, or has only
/// kube-vip programs ahead of it. A failed query counts as [`Order::First`], which needs no repair.
fn tcx_order(program_id: u32, ifindex: u32, direction: Direction) -> Order {
    let is_ingress = direction == Direction::Ingress;
    let Ok(chain) = sys::tcx_programs(ifindex, is_ingress) else { return Order::First };
    let Some(position) = chain.iter().position(|id| *id == program_id) else {
        return Order::Detached;
    };

    for id_ahead in &chain[..position] {
        let kube_vip_programs = Pins::attached_programs(pin_name(direction), ifindex);
        if !kube_vip_programs.contains(id_ahead) {
            return Order::Behind;
        }
    }
    Order::First
}

/// Why the egress program cannot be attached to an interface, if that is known in advance.
pub(crate) fn egress_attach_error(name: &str, ifindex: u32) -> Option<String> {
    let is_ingress = false;
    let has_tcx = !is_clsact_forced() && sys::tcx_programs(ifindex, is_ingress).is_ok();
    (!has_tcx && has_ingress_qdisc(ifindex)).then(|| ingress_qdisc_error(name))
}

fn ingress_qdisc_error(name: &str) -> String {
    format!(
        "{name} has an ingress qdisc, which leaves no egress hook before Linux 6.6 (move its \
         filters to a clsact qdisc)"
    )
}

/// Detaches the TCX link or clsact filter that an earlier agent left in this direction, if there is one.
pub(super) fn detach_inherited(target: &Target<'_>, direction: Direction) -> Result<()> {
    if let Some(pin) = tcx_pin_path(target, direction).filter(|pin| pin.exists()) {
        // Hold the link open while its pin is removed. Closing the last descriptor detaches the program at once,
        // whereas the kernel would do so only later if the pin were the last reference.
        let _open_link = sys::open_pinned(&pin);
        fs::remove_file(pin)?;
    }
    Filters::read(target.name, direction, target.tag)?.remove()?;
    Ok(())
}

/// Attaches a program at the front of an interface's TCX chain.
pub(crate) fn attach_first(
    program: &mut SchedClassifier,
    interface: &str,
    direction: Direction,
) -> Result<FdLink> {
    let first = TcAttach::Tcx { attach_type: direction.into(), order: LinkOrder::first() };
    let id = program.attach(&CString::new(interface)?, first)?;
    Ok(program.take_link(id)?.try_into()?)
}

/// Pins `link` at `pin`, in place of any link that is pinned there. Without a path, returns the link unpinned.
fn replace_pin(link: FdLink, pin: Option<&Path>) -> Result<FdLink> {
    let Some(pin) = pin else { return Ok(link) };

    if let Some(directory) = pin.parent() {
        fs::create_dir_all(directory)?;
    }
    let _ = fs::remove_file(pin);
    Ok(link.pin(pin)?.into())
}

fn tcx_pin_path(target: &Target<'_>, direction: Direction) -> Option<PathBuf> {
    target.pins.map(|pins| pins.link(pin_name(direction), target.ifindex))
}

fn pin_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => TCX_INGRESS,
        Direction::Egress => TCX_EGRESS,
    }
}

fn kernel_id(program: &SchedClassifier) -> Result<u32> {
    Ok(sys::program_id(program.fd()?.as_fd())?)
}

/// Whether `KUBE_VIP_EGRESS=clsact` is set, which lets tests use clsact on a kernel that has TCX.
fn is_clsact_forced() -> bool {
    std::env::var_os("KUBE_VIP_EGRESS").is_some_and(|value| value == "clsact")
}
