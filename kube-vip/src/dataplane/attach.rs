//! Attaches the programs to an interface, as well as that goes, and says how well it went.

use std::os::fd::{AsFd as _, BorrowedFd};
use std::path::Path;
use std::time::Instant;

use aya::programs::links::{FdLink, Link as _, PinnedLink};
use aya::programs::tc::{
    NlOptions, SchedClassifierLink, TcAttachOptions, TcHandle, qdisc_add_clsact,
};
use aya::programs::{LinkOrder, ProgramError, SchedClassifier, TcAttachType, Xdp, xdp};

use super::object::Object;
use super::pins::Pins;
use super::sharing::Seat;
use super::sys::update_link;
use super::takeover::remove_clsact;
use crate::config::XdpMode;
use crate::host::netlink::lacks_egress_filter;
use crate::plan::Uplink;

/// How arriving packets are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ingress {
    /// In the driver.
    Native,
    /// In the network stack.
    Generic,
    /// By the kernel alone.
    None,
}

/// How leaving packets are handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Egress {
    /// At TCX. Minimum kernel: 6.6.
    Tcx,
    /// At a clsact qdisc.
    Clsact,
    /// By the kernel alone.
    None,
}

/// What an interface is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Packets arrive and leave there.
    Uplink,
    /// Replies leave there: only the egress program is attached.
    Replies,
}

/// Where something is attached.
pub(super) struct AttachOptions<'a> {
    pub(super) pins: Option<&'a Pins>,
    /// Tells this instance's filters from another's.
    pub(super) tag: u32,
    /// The interface's name.
    pub(super) name: &'a str,
}

/// The programs on one interface; dropping it leaves what is pinned.
pub struct Attachment {
    /// The interface.
    pub uplink: Uplink,
    /// What it is for.
    pub role: Role,
    /// How arriving packets are handled.
    pub ingress: Ingress,
    /// How leaving packets are handled.
    pub egress: Egress,
    /// Why it is not the best of the modes.
    pub reason: Option<String>,
    /// The clsact qdisc is ours.
    pub added_clsact: bool,
    /// When it was attached, or tried to.
    pub tried: Instant,
    /// Why a native program is not tried, where another interface is the reason.
    generic: Option<String>,
    links: Vec<(Side, Hold)>,
}

/// Which way the packets go that a program sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    In,
    Out,
}

/// What keeps a program attached.
enum Hold {
    /// An XDP program, which other instances may have a share in. The link is pinned; it is held open
    /// too, so that it outlives its file.
    Shared(Seat, Option<PinnedLink>),
    Pinned(PinnedLink),
    Open(#[expect(dead_code, reason = "closing it detaches the program")] FdLink),
    /// Dropping it detaches the program.
    Egress(SchedClassifierLink),
}

impl Attachment {
    /// Attaches to that interface. Whatever does not go is left out, with the reason. With `generic`,
    /// the reason for it, a native program is not tried.
    pub(super) fn new(
        object: &mut Object,
        place: &AttachOptions<'_>,
        uplink: &Uplink,
        role: Role,
        generic: Option<String>,
    ) -> Self {
        let mut attachment = Self {
            uplink: uplink.clone(),
            role,
            ingress: Ingress::None,
            egress: Egress::None,
            reason: None,
            added_clsact: false,
            tried: Instant::now(),
            generic: generic.filter(|_| uplink.xdp == XdpMode::Auto),
            links: Vec::new(),
        };
        attachment.complete(object, place);
        attachment
    }

    /// Attaches what is not attached yet: whoever was in the place may have left it.
    pub(super) fn complete(&mut self, object: &mut Object, place: &AttachOptions<'_>) {
        self.tried = Instant::now();
        let mut reasons: Vec<_> = self.uplink.reason.iter().chain(&self.generic).cloned().collect();
        if self.ingress == Ingress::None && self.role == Role::Uplink {
            let mode = if self.generic.is_some() { XdpMode::Generic } else { self.uplink.xdp };
            match attach_xdp(object, self.uplink.index, mode, place.pins) {
                Ok((ingress, hold, note)) => {
                    self.ingress = ingress;
                    self.links.extend(hold.map(|hold| (Side::In, hold)));
                    reasons.extend(note);
                }
                Err(error) => reasons.push(error),
            }
        }
        if self.egress == Egress::None {
            let pin = place.pins.map(|pins| pins.link(TCX, self.uplink.index));
            let egress = object
                .egress()
                .map_err(|error| chain(&error))
                .and_then(|program| attach_egress(program, place.name, pin.as_deref(), place.tag));
            match egress {
                Ok((egress, hold, added)) => {
                    self.egress = egress;
                    self.added_clsact |= added;
                    if let Some(pins) = place.pins.filter(|_| added) {
                        pins.note_qdisc(self.uplink.index);
                    }
                    if let Some(pins) = place.pins.filter(|_| egress == Egress::Clsact) {
                        pins.note_filter(self.uplink.index);
                    }
                    self.links.push((Side::Out, hold));
                }
                Err(error) => reasons.push(format!("no program on egress: {error}")),
            }
        }
        self.reason = (!reasons.is_empty()).then(|| reasons.join("; "));
    }

    /// Whether nothing would be gained by trying again.
    pub fn is_whole(&self) -> bool {
        let ingress = self.ingress != Ingress::None
            || self.uplink.xdp == XdpMode::None
            || self.role == Role::Replies;
        ingress && self.egress != Egress::None
    }

    /// Detaches. What was there before is there again, but for a clsact qdisc of ours.
    pub fn detach(self) -> Result<(), String> {
        self.links.into_iter().try_for_each(|(_, hold)| hold.release())
    }

    /// Lets go of what is attached, so that others can take it over.
    pub(super) fn leave_to_next(self) {
        for (_, hold) in self.links {
            if let Hold::Egress(filter) = hold {
                std::mem::forget(filter);
            }
        }
    }

    /// What somebody else has detached, in words.
    pub(super) fn lost(&self, place: &AttachOptions<'_>) -> Option<&'static str> {
        let sides = [(Side::In, "XDP program"), (Side::Out, "egress program")];
        sides.into_iter().find(|(side, _)| self.is_lost(place, *side)).map(|(_, what)| what)
    }

    fn is_lost(&self, place: &AttachOptions<'_>, side: Side) -> bool {
        if let (Side::In, Some(seat)) = (side, self.behind()) {
            return !seat.is_held();
        }
        let hook = match (side, self.ingress, self.egress) {
            (Side::In, Ingress::Native, _) => NATIVE.pin,
            (Side::In, Ingress::Generic, _) => GENERIC.pin,
            (Side::Out, _, Egress::Tcx) => TCX,
            (Side::Out, _, Egress::Clsact) => {
                return lacks_egress_filter(self.uplink.index, PRIORITY, place.tag);
            }
            _ => return false,
        };
        place.pins.is_some_and(|pins| pins.is_detached(hook, self.uplink.index))
    }

    /// The place that was behind another instance's program when it was taken, if that is what there is.
    fn behind(&self) -> Option<&Seat> {
        self.links.iter().find_map(|(_, hold)| match hold {
            Hold::Shared(seat, None) => Some(seat),
            _ => None,
        })
    }

    /// Takes note of what somebody else has detached, so that it can be attached again; the rest
    /// stays as it is. True if there was anything.
    pub(super) fn notice(&mut self, place: &AttachOptions<'_>) -> bool {
        let lost = [Side::In, Side::Out].map(|side| (side, self.is_lost(place, side)));
        for (side, _) in lost.into_iter().filter(|(_, lost)| *lost) {
            match side {
                Side::In => self.ingress = Ingress::None,
                Side::Out => self.egress = Egress::None,
            }
            for (_, hold) in self.links.extract_if(.., |(at, _)| *at == side) {
                // Where the pin cannot be removed the next attempt says so.
                let _ = hold.release();
            }
        }
        lost.iter().any(|(_, lost)| *lost)
    }
}

impl Hold {
    fn release(self) -> Result<(), String> {
        match self {
            Self::Shared(seat, _link) => seat.leave().map_err(|error| chain(&error)),
            Self::Pinned(link) => link.unpin().map(drop).map_err(|error| error.to_string()),
            Self::Open(_) | Self::Egress(_) => Ok(()),
        }
    }
}

type XdpOutcome = (Ingress, Option<Hold>, Option<String>);

fn attach_xdp(
    object: &mut Object,
    ifindex: u32,
    mode: XdpMode,
    pins: Option<&Pins>,
) -> Result<XdpOutcome, String> {
    let program = object.xdp().map_err(|error| chain(&error))?;
    let modes: &[Mode] = match mode {
        XdpMode::None => &[],
        XdpMode::Native => &[NATIVE],
        XdpMode::Generic => &[GENERIC],
        XdpMode::Auto => &[NATIVE, GENERIC],
    };
    let pin = |mode: &Mode| pins.map(|pins| pins.link(mode.pin, ifindex));
    let seat = pins.map(|pins| Seat { place: pins.maps().clone(), ifindex });
    // The mode of a link cannot be changed: one that is not wanted any more makes room.
    let unwanted = [NATIVE, GENERIC].into_iter().filter(|mode| !modes.contains(mode));
    if unwanted.into_iter().filter_map(|mode| pin(&mode)).any(|pin| pin.exists())
        && let Some(Err(error)) = seat.as_ref().map(Seat::leave)
    {
        return Err(chain(&error));
    }
    let fd = program.fd().map_err(|error| chain(&error))?;
    for mode in modes {
        if let Some(link) = pin(mode).and_then(|pin| adopt(&pin, fd.as_fd()))
            && let Some(seat) = seat
        {
            return Ok((mode.ingress, Some(Hold::Shared(seat, Some(link))), None));
        }
    }
    let mut notes = Vec::new();
    for mode in modes {
        match program.attach_to_if_index(ifindex, mode.xdp) {
            Ok(id) => {
                let note = (!notes.is_empty()).then(|| notes.join("; "));
                let hold = match (hold_xdp(program, id, pin(mode).as_deref())?, seat) {
                    (Hold::Pinned(link), Some(seat)) => Hold::Shared(seat, Some(link)),
                    (hold, _) => hold,
                };
                return Ok((mode.ingress, Some(hold), note));
            }
            Err(error) if taken(&error) => {
                if let Some(seat) = seat
                    && let Some(hook) = seat.take().map_err(|error| {
                        format!("no place behind another instance's program: {}", chain(&error))
                    })?
                {
                    let first = if hook == NATIVE.pin { NATIVE } else { GENERIC };
                    return Ok((first.ingress, Some(Hold::Shared(seat, None)), None));
                }
                return Err("another XDP program is attached (`bpftool net` shows it) and stays; \
                            the kernel answers for the VIPs, and nothing is balanced"
                    .into());
            }
            Err(error) => notes.push(format!("{}: {}", mode.pin, chain(&error))),
        }
    }
    if modes.is_empty() {
        notes.push("xdpMode: none".into());
    }
    Err(notes.join("; "))
}

/// A way to attach an XDP program.
#[derive(PartialEq, Eq)]
struct Mode {
    ingress: Ingress,
    xdp: xdp::XdpMode,
    pin: &'static str,
}

/// Where the link at TCX is pinned.
const TCX: &str = "egress-tcx";

const NATIVE: Mode =
    Mode { ingress: Ingress::Native, xdp: xdp::XdpMode::Driver, pin: "xdp-native" };
const GENERIC: Mode =
    Mode { ingress: Ingress::Generic, xdp: xdp::XdpMode::Skb, pin: "xdp-generic" };

/// Whether somebody else's program is in the place.
fn taken(error: &ProgramError) -> bool {
    let ProgramError::SyscallError(error) = error else {
        return false;
    };
    matches!(error.io_error.raw_os_error(), Some(libc::EBUSY | libc::EEXIST))
}

/// The link that an earlier agent pinned there, which leads to this program from now on. One whose
/// interface is gone is removed.
fn adopt(pin: &Path, program: BorrowedFd<'_>) -> Option<PinnedLink> {
    if !pin.exists() {
        return None;
    }
    match update_link(pin, program) {
        Ok(()) => PinnedLink::from_pin(pin).ok(),
        Err(_) => {
            let _ = std::fs::remove_file(pin);
            None
        }
    }
}

/// Keeps a link, pinned where there is a place for it.
fn hold(link: FdLink, pin: Option<&Path>) -> Result<Hold, String> {
    match pin {
        Some(pin) => link.pin(pin).map(Hold::Pinned).map_err(|error| chain(&error)),
        None => Ok(Hold::Open(link)),
    }
}

/// A link through netlink (aya makes one where the kernel refuses others) is not kept: it could not
/// be pinned, and every kernel we support has better ones. Dropping it detaches it.
fn hold_xdp(program: &mut Xdp, id: xdp::XdpLinkId, pin: Option<&Path>) -> Result<Hold, String> {
    let link = program.take_link(id).map_err(|error| chain(&error))?;
    hold(FdLink::try_from(link).map_err(|error| chain(&error))?, pin)
}

/// Of TCX and clsact, which newer kernels have both; the variable is for tests of the older ones' way.
fn clsact_wanted() -> bool {
    std::env::var_os("KUBE_VIP_EGRESS").is_some_and(|way| way == "clsact")
}

type EgressOutcome = (Egress, Hold, bool);

fn attach_egress(
    program: &mut SchedClassifier,
    name: &str,
    pin: Option<&Path>,
    instance: u32,
) -> Result<EgressOutcome, String> {
    if clsact_wanted() {
        let _ = pin.map(std::fs::remove_file);
        return attach_clsact(program, name, instance);
    }
    let fd = program.fd().map_err(|error| chain(&error))?;
    if let Some(link) = pin.and_then(|pin| adopt(pin, fd.as_fd())) {
        return Ok((Egress::Tcx, Hold::Pinned(link), false));
    }
    let tcx = TcAttachOptions::TcxOrder(LinkOrder::default());
    let Ok(id) = program.attach_with_options(name, TcAttachType::Egress, tcx) else {
        return attach_clsact(program, name, instance);
    };
    let link = program.take_link(id).map_err(|error| chain(&error))?;
    let link = FdLink::try_from(link).map_err(|error| chain(&error))?;
    Ok((Egress::Tcx, hold(link, pin)?, false))
}

/// Priority of our filters; each instance's has a handle of its own there.
pub(super) const PRIORITY: u16 = 4989;

/// For older kernels. What a killed agent left is replaced in its place: without a link nothing
/// else tells it from another instance's.
fn attach_clsact(
    program: &mut SchedClassifier,
    name: &str,
    instance: u32,
) -> Result<EgressOutcome, String> {
    let failed = |error: ProgramError| chain(&error);
    let (at, handle) = (TcAttachType::Egress, TcHandle::from(instance));
    let added = qdisc_add_clsact(name).is_ok();
    let left = SchedClassifierLink::attached(name, at, PRIORITY, handle, None);
    let id = match left.ok().and_then(|left| program.attach_to_link(left).ok()) {
        Some(id) => id,
        None => {
            let options = NlOptions { priority: PRIORITY, handle, classid: None };
            let options = TcAttachOptions::Netlink(options);
            program.attach_with_options(name, at, options).map_err(failed)?
        }
    };
    let link = program.take_link(id).map_err(failed)?;
    // There is none but after a takeover that was interrupted.
    let _ = remove_clsact(name, instance);
    Ok((Egress::Clsact, Hold::Egress(link), added))
}

/// Detaches what a killed agent of that instance left at an interface's clsact; whether there was
/// anything.
pub(super) fn detach_clsact(name: &str, instance: u32) -> Result<bool, String> {
    let (at, handle) = (TcAttachType::Egress, TcHandle::from(instance));
    let _ = remove_clsact(name, instance);
    match SchedClassifierLink::attached(name, at, PRIORITY, handle, None) {
        Ok(left) => match left.detach() {
            Ok(()) => Ok(true),
            // Nobody asks the kernel before whether it is there.
            Err(error) if is_missing(&error) => Ok(false),
            Err(error) => Err(chain(&error)),
        },
        // The interface is gone, and its filters with it.
        Err(_) => Ok(false),
    }
}

/// No such filter, no such qdisc, or no such interface any more.
fn is_missing(error: &(dyn std::error::Error + 'static)) -> bool {
    let missing = |code| matches!(code, libc::ENOENT | libc::EINVAL | libc::ENODEV);
    std::iter::successors(Some(error), |error| error.source()).any(|error| {
        let io = error.downcast_ref::<std::io::Error>();
        io.and_then(std::io::Error::raw_os_error).is_some_and(missing)
    })
}

/// An error with its causes on one line.
pub(super) fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
