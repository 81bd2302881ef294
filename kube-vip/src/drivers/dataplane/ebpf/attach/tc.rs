//! Attaches a TC program ahead of those of other products, which may end the chain with `TC_ACT_OK`.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use aya::programs::links::FdLink;
use aya::programs::tc::{SchedClassifierLink, TcAttachOptions, qdisc_add_clsact};
use aya::programs::{LinkOrder, SchedClassifier, TcAttachType};

use super::clsact::Filters;
use super::{Target, adopt};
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
    Tcx { _link: FdLink, program: u32, pin: Option<PathBuf> },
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

    /// Takes over an earlier agent's TCX link, or attaches at the front. `None` if TCX is unavailable, as before Linux
    /// 6.6.
    fn attach_tcx(
        program: &mut SchedClassifier,
        target: &Target<'_>,
        direction: Direction,
    ) -> Result<Option<Self>> {
        let pin = pin(target, direction);
        let fd = program.fd()?.as_fd();

        let link = if let Some(inherited) = pin.as_deref().and_then(|pin| adopt(pin, fd)) {
            inherited
        } else if let Ok(new) = attach_first(program, target.name, direction) {
            replace_pin(new, pin.as_deref())?
        } else {
            return Ok(None);
        };

        let handle = Handle::Tcx { _link: link, program: id(program)?, pin };
        Ok(Some(Self { direction, handle, added_qdisc: false }))
    }

    /// Installs the program as a clsact filter, and adds the qdisc if it is missing.
    fn attach_clsact(
        program: &mut SchedClassifier,
        target: &Target<'_>,
        direction: Direction,
    ) -> Result<Self> {
        if direction == Direction::Egress && has_ingress_qdisc(target.ifindex) {
            bail!(ingress_qdisc_error(target.name));
        }

        let added_qdisc = qdisc_add_clsact(target.name).is_ok();
        if let Some(pins) = target.pins {
            pins.record_filter(target.ifindex);
            if added_qdisc {
                pins.record_qdisc(target.ifindex);
            }
        }

        let link = Filters::read(target.name, direction, target.tag)?.install(program)?;
        // The filter replaces any TCX link of an earlier agent.
        if let Some(tcx_pin) = pin(target, direction) {
            let _ = fs::remove_file(tcx_pin);
        }
        Ok(Self { direction, handle: Handle::Clsact(link), added_qdisc })
    }

    pub(super) fn is_tcx(&self) -> bool {
        matches!(self.handle, Handle::Tcx { .. })
    }

    /// Asks the kernel for the program's position in its chain. A failed query counts as [`Order::First`], which needs
    /// no repair.
    pub(super) fn order(&self, target: &Target<'_>) -> Order {
        let Handle::Tcx { program, .. } = self.handle else {
            let filters = Filters::read(target.name, self.direction, target.tag);
            return filters.map_or(Order::First, |filters| filters.order());
        };

        let is_ingress = self.direction == Direction::Ingress;
        let Ok(chain) = sys::tcx_programs(target.ifindex, is_ingress) else {
            return Order::First;
        };
        let Some(position) = chain.iter().position(|id| *id == program) else {
            return Order::Detached;
        };

        let is_ours =
            |id| Pins::attached_programs(pin_name(self.direction), target.ifindex).contains(id);
        if chain[..position].iter().all(is_ours) { Order::First } else { Order::Behind }
    }

    pub(super) fn is_detached(&self, target: &Target<'_>) -> bool {
        self.order(target) == Order::Detached
    }

    /// Attaches the program at the front, and only then detaches it from its old position.
    pub(super) fn move_first(&mut self, object: &mut Object, target: &Target<'_>) -> Result<()> {
        let mut program = object.classifier(self.direction)?;

        self.handle = match &self.handle {
            Handle::Clsact(_) => {
                let filters = Filters::read(target.name, self.direction, target.tag)?;
                Handle::Clsact(filters.prepend(program)?)
            }
            Handle::Tcx { program: attached, pin, .. } => {
                // TCX takes no program twice (kernel/bpf/mprog.c, `bpf_mprog_attach`), so a copy is loaded.
                if id(program)? == *attached {
                    object.unload_classifier(self.direction)?;
                    program = object.classifier(self.direction)?;
                }

                let link = attach_first(program, target.name, self.direction)?;
                let link = replace_pin(link, pin.as_deref())?;
                Handle::Tcx { _link: link, program: id(program)?, pin: pin.clone() }
            }
        };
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

/// Detaches the program that an earlier agent left, if there is one.
pub(super) fn detach_inherited(target: &Target<'_>, direction: Direction) -> Result<()> {
    if let Some(pin) = pin(target, direction).filter(|pin| pin.exists()) {
        // Closing the last descriptor detaches at once; removing a pin alone does so later.
        let _link = sys::open_pinned(&pin);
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
    let first = TcAttachOptions::TcxOrder(LinkOrder::first());
    let id = program.attach_with_options(interface, direction.into(), first)?;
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

fn pin(target: &Target<'_>, direction: Direction) -> Option<PathBuf> {
    target.pins.map(|pins| pins.link(pin_name(direction), target.ifindex))
}

fn pin_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Ingress => TCX_INGRESS,
        Direction::Egress => TCX_EGRESS,
    }
}

fn id(program: &SchedClassifier) -> Result<u32> {
    Ok(sys::program_id(program.fd()?.as_fd())?)
}

/// Whether `KUBE_VIP_EGRESS=clsact` is set, which lets tests use clsact on a kernel that has TCX.
fn is_clsact_forced() -> bool {
    std::env::var_os("KUBE_VIP_EGRESS").is_some_and(|value| value == "clsact")
}
