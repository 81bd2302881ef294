//! Attaches the programs to one interface, and reports the hooks in use.

mod bridge_ports;
mod clsact;
mod tc;
mod xdp;

use std::fs;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use aya::programs::links::{FdLink, PinnedLink};
use tracing::{info, warn};

pub(crate) use self::bridge_ports::{BridgePorts, is_bridge_port};
pub(crate) use self::clsact::Filters;
use self::tc::TcLink;
pub(crate) use self::tc::{Order, attach_first, egress_attach_error};
use self::xdp::XdpLink;
use super::object::{Direction, Object};
use super::pins::{Pins, entries};
use super::sys::update_link;
use crate::config::XdpMode;
use crate::linux::offloads;
use crate::plan::{Uplink, is_side_device};

/// The time that a link gets to renegotiate after its driver has reset it.
const RESET_TIMEOUT: Duration = Duration::from_secs(30);

/// Bounds of the backoff between moves to the front of a TC chain.
const MIN_MOVE_DELAY: Duration = Duration::from_secs(1);
const MAX_MOVE_DELAY: Duration = Duration::from_secs(300);

const BEHIND: &str = "another product's TC program runs before ours (`bpftool net` shows it)";

/// The hook at which the balancer is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ingress {
    /// Native XDP, in the driver.
    Native,
    /// Generic XDP, in the network stack.
    Generic,
    /// At TC ingress.
    Tc,
    /// Not attached.
    None,
}

/// The hook at which the egress program is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Egress {
    /// At TCX. Minimum kernel: 6.6.
    Tcx,
    /// At a clsact qdisc.
    Clsact,
    /// Not attached.
    None,
}

/// An interface's role, which determines the programs that it gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives client traffic, and gets both the balancer and the egress program.
    Uplink,
    /// Sends replies, and gets the egress program. A side device gets the balancer too.
    Replies,
}

/// The interface to attach to.
pub(crate) struct Target<'a> {
    pub(crate) pins: Option<&'a Pins>,
    /// Distinguishes this instance's filters from another's.
    pub(crate) tag: u32,
    pub(crate) name: &'a str,
    pub(crate) ifindex: u32,
}

/// The programs attached to one interface. Pinned links survive a drop.
pub struct Attachment {
    pub uplink: Uplink,
    pub role: Role,
    pub ingress: Ingress,
    pub egress: Egress,
    /// Why the attachment is degraded or does not use native XDP.
    pub reason: Option<String>,
    /// This instance created the clsact qdisc.
    pub added_clsact: bool,
    /// The time of the last attempt to attach.
    pub tried: Instant,
    /// Why the balancer is not at native XDP.
    pub(crate) hook_reason: Option<String>,
    egress_error: Option<String>,
    order_error: Option<String>,
    last_move_to_front: Option<MoveToFront>,
    /// When the driver last reset the link because of us.
    last_link_reset: Option<Instant>,
    xdp: Option<XdpLink>,
    tc_ingress: Option<TcLink>,
    tc_egress: Option<TcLink>,
}

/// A move of our programs to the front of their TC chains.
#[derive(Clone, Copy)]
struct MoveToFront {
    at: Instant,
    /// How long the next move has to wait.
    backoff: Duration,
}

impl Attachment {
    /// Whether the balancer runs at TC ingress.
    pub fn has_tc_ingress(&self) -> bool {
        self.tc_ingress.is_some()
    }

    /// Attaches the programs to an interface.
    ///
    /// This never fails. Each kind of problem has a field of its own: `hook_reason` for the load-balancing program,
    /// `egress_error` for the egress program, and `order_error` for their order at TC. `reason` joins all three.
    pub(crate) fn new(
        object: &mut Object,
        target: &Target<'_>,
        uplink: Uplink,
        role: Role,
    ) -> Self {
        let mut attachment = Self {
            uplink,
            role,
            ingress: Ingress::None,
            egress: Egress::None,
            reason: None,
            added_clsact: false,
            // The time of the last attempt to attach.
            tried: Instant::now(),
            hook_reason: None,
            egress_error: None,
            order_error: None,
            last_move_to_front: None,
            last_link_reset: None,
            xdp: None,
            tc_ingress: None,
            tc_egress: None,
        };
        attachment.attach(object, target);
        attachment
    }

    /// Attaches the programs that this interface lacks. On an uplink, also moves the load-balancing program to the
    /// planned hook (XDP or TC). Sets `tried` to the current time, and `reason` to a description of any failures.
    pub(crate) fn attach(&mut self, object: &mut Object, target: &Target<'_>) {
        self.tried = Instant::now();

        // Peers forward connections here as soon as the load-balancing program answers their probes. The egress program
        // must be rewriting replies by then, so attach it first.
        if self.tc_egress.is_none() {
            self.attach_egress(object, target);
        }

        match self.role {
            Role::Uplink => self.attach_uplink(object, target),
            // This interface is no uplink, but may carry replies to clients.
            Role::Replies => self.update_reply_device_ingress(object, target),
        }

        // Another product may have attached its TC programs ahead of ours.
        self.restore_tc_order(object, target);
    }

    /// Attaches the egress program, and records a failure in `egress_error`.
    fn attach_egress(&mut self, object: &mut Object, target: &Target<'_>) {
        match TcLink::attach(object, target, Direction::Egress) {
            Ok(link) => {
                self.tc_egress = Some(link);
                self.egress_error = None;
            }
            Err(error) => {
                self.egress_error = Some(format!("failed to attach the egress program: {error:#}"));
            }
        }
    }

    /// Attaches the load-balancing program to an uplink. Some NIC drivers reset the link when XDP is attached or
    /// detached, so this records such a carrier loss, to tell it from a link failure.
    fn attach_uplink(&mut self, object: &mut Object, target: &Target<'_>) {
        let carrier_losses_before = carrier_losses(target.name);
        let was_native =
            self.ingress == Ingress::Native || xdp::pinned_mode(target) == Some(Ingress::Native);

        self.hook_reason = match self.attach_balancer(object, target) {
            Ok(reason_for_no_xdp) => reason_for_no_xdp,
            Err(error) => Some(format!("{error:#}")),
        };

        let involves_xdp = was_native || self.xdp.is_some();
        if involves_xdp && carrier_losses(target.name) != carrier_losses_before {
            info!(
                interface = target.name,
                "the driver reset the link for XDP; this is not a link failure"
            );
            self.last_link_reset = Some(Instant::now());
        }
    }

    /// Attaches or detaches the balancer on an interface that is no uplink. The plan gives such an interface the
    /// balancer if there may be clients behind it. A failure is stored in `hook_reason`.
    fn update_reply_device_ingress(&mut self, object: &mut Object, target: &Target<'_>) {
        let interface_plan = &self.uplink;
        let needs_balancer = is_side_device(interface_plan);
        let result =
            if needs_balancer { self.use_tc(object, target) } else { self.detach_tc(target) };
        self.hook_reason = result.err().map(|error| format!("{error:#}"));
    }

    /// Switches LRO off on an interface and the devices below it. LRO merges segments irreversibly, so the result could
    /// not be forwarded. The kernel switches it off for its own forwarding too, and never on again (net/core/dev.c,
    /// `dev_disable_lro`).
    pub(crate) fn disable_lro(&mut self, name: &str) {
        const LRO: &str = "rx-lro";

        for interface in offloads::with_lower_devices(name) {
            if !offloads::is_on(&interface, LRO).unwrap_or(false) {
                continue;
            }

            // Some drivers reset the link when an offload changes. That must not count as a link failure.
            self.last_link_reset = Some(Instant::now());
            match offloads::switch_off(&interface, LRO) {
                Ok(()) => info!(interface, "switched off LRO, which breaks forwarding"),
                Err(error) => {
                    warn!(interface, %error, "failed to switch off LRO; uploads to other hosts may stall");
                }
            }
        }
    }

    /// Moves the load-balancing program to the planned hook, and returns the reason if that is not XDP. The new hook is
    /// attached before the old one is detached: a packet of an established connection may pass both, but the kernel
    /// would reset one that passes neither.
    fn attach_balancer(
        &mut self,
        object: &mut Object,
        target: &Target<'_>,
    ) -> Result<Option<String>> {
        let mode = self.effective_xdp_mode(target);
        match mode {
            XdpMode::Auto | XdpMode::Native | XdpMode::Generic => {
                self.try_xdp(object, target, mode)
            }
            XdpMode::Tc => {
                self.use_tc(object, target)?;
                Ok(self.uplink.reason.clone())
            }
            XdpMode::None => {
                self.detach_xdp(target)?;
                self.detach_tc(target)?;
                Ok(Some("xdpMode: none".to_owned()))
            }
        }
    }

    /// The planned `xdpMode`, or `auto` if the plan asks for TC but allows an earlier agent's native XDP program to
    /// stay. Detaching that program might reset the link.
    fn effective_xdp_mode(&self, target: &Target<'_>) -> XdpMode {
        let stays_native = self.uplink.xdp == XdpMode::Tc
            && self.uplink.keeps_native
            && xdp::pinned_mode(target) == Some(Ingress::Native);
        if stays_native { XdpMode::Auto } else { self.uplink.xdp }
    }

    /// Moves the load-balancing program to XDP. Returns `Ok(None)` if that works.
    ///
    /// If it fails in the mode `auto`, falls back to TC and returns `Ok(Some(reason))`. The other modes demand XDP and
    /// allow no fallback, so they detach from TC too and return an error.
    fn try_xdp(
        &mut self,
        object: &mut Object,
        target: &Target<'_>,
        mode: XdpMode,
    ) -> Result<Option<String>> {
        let hook = if mode == XdpMode::Generic { Ingress::Generic } else { Ingress::Native };

        match self.use_xdp(object, target, hook) {
            Ok(()) => {
                self.detach_tc(target)?;
                Ok(None)
            }
            Err(error) if mode == XdpMode::Auto => {
                self.use_tc(object, target)?;
                Ok(Some(format!("{error:#}")))
            }
            Err(error) => {
                self.detach_tc(target)?;
                bail!(
                    "{error:#}; the kernel answers for the VIPs, and load balancing is \
                     disabled; xdpMode: auto would use TC"
                )
            }
        }
    }

    /// Attaches the load-balancing program at XDP in `mode` (native or generic), replacing a program in the other mode.
    fn use_xdp(&mut self, object: &mut Object, target: &Target<'_>, mode: Ingress) -> Result<()> {
        let current_mode = match &self.xdp {
            Some(link) => Some(link.mode),
            None => xdp::pinned_mode(target),
        };
        if current_mode.is_some_and(|current_mode| current_mode != mode) {
            // The two XDP modes exclude each other, so the old program must be detached first. Moving to TC does that,
            // and keeps packets flowing meanwhile.
            self.use_tc(object, target)?;
        }

        if self.xdp.is_none() {
            self.xdp = Some(XdpLink::attach(object, target, mode)?);
        }
        Ok(())
    }

    /// Moves the balancer to TC ingress. It attaches there before detaching from XDP, so that no packet misses both.
    fn use_tc(&mut self, object: &mut Object, target: &Target<'_>) -> Result<()> {
        if self.tc_ingress.is_none() {
            let link = TcLink::attach(object, target, Direction::Ingress);
            self.tc_ingress = Some(link.context("failed to attach at TC ingress")?);
        }
        self.detach_xdp(target)
    }

    /// Detaches the XDP program, whether this agent or an earlier one attached it.
    fn detach_xdp(&mut self, target: &Target<'_>) -> Result<()> {
        let result = match self.xdp.take() {
            Some(link) => link.detach(),
            None => xdp::detach_inherited(target),
        };
        result.context("failed to detach from XDP")
    }

    /// Detaches the TC ingress program, whether this agent or an earlier one attached it.
    fn detach_tc(&mut self, target: &Target<'_>) -> Result<()> {
        let result = match self.tc_ingress.take() {
            Some(link) => link.detach(),
            None => tc::detach_inherited(target, Direction::Ingress),
        };
        result.context("failed to detach from TC ingress")
    }

    /// Moves our TC programs to the front if another product has attached ahead of them, and then updates the fields
    /// that report this attachment's status.
    ///
    /// Moves are rate-limited, because that product may do the same. Meanwhile, `order_error` reports the problem.
    pub(crate) fn restore_tc_order(&mut self, object: &mut Object, target: &Target<'_>) {
        let links = self.tc_egress.iter_mut().chain(&mut self.tc_ingress);
        let displaced_links: Vec<_> =
            links.filter(|link| link.query_position(target) == Order::Behind).collect();
        let is_backing_off =
            self.last_move_to_front.is_some_and(|last| last.at.elapsed() < last.backoff);

        if displaced_links.is_empty() {
            self.order_error = None;
        } else if is_backing_off {
            // Keep the error of a failed move, if there is one.
            self.order_error
                .get_or_insert_with(|| format!("{BEHIND}, and keeps taking that position"));
        } else {
            info!(interface = target.name, "{BEHIND}; moving ours to the front");
            let result =
                displaced_links.into_iter().try_for_each(|link| link.move_first(object, target));
            self.order_error =
                result.err().map(|error| format!("{BEHIND}, and moving ours failed: {error:#}"));
            self.delay_next_move();
        }

        self.update_status();
    }

    /// Records that our programs have just been moved to the front of their TC chains, and sets how long the next such
    /// move must wait. The wait doubles each time, and is reset after a long time without a move.
    ///
    /// Each move runs the verifier, and other software that attaches TC programs may keep taking the first position.
    fn delay_next_move(&mut self) {
        let backoff = match self.last_move_to_front {
            Some(last) if last.at.elapsed() < 2 * MAX_MOVE_DELAY => {
                MAX_MOVE_DELAY.min(2 * last.backoff)
            }
            _ => MIN_MOVE_DELAY,
        };
        self.last_move_to_front = Some(MoveToFront { at: Instant::now(), backoff });
    }

    /// Updates the fields that report this attachment's status (the hooks in use, and the reason for any degradation)
    /// from the links that are attached.
    fn update_status(&mut self) {
        self.ingress = match (&self.xdp, &self.tc_ingress) {
            (Some(link), _) => link.mode,
            (None, Some(_)) => Ingress::Tc,
            (None, None) => Ingress::None,
        };
        self.egress = match &self.tc_egress {
            Some(link) if link.is_tcx() => Egress::Tcx,
            Some(_) => Egress::Clsact,
            None => Egress::None,
        };

        self.added_clsact |=
            self.tc_egress.iter().chain(&self.tc_ingress).any(|link| link.added_qdisc);

        let reasons = [&self.hook_reason, &self.egress_error, &self.order_error];
        let reasons: Vec<_> = reasons.into_iter().filter_map(Option::as_deref).collect();
        self.reason = (!reasons.is_empty()).then(|| reasons.join("; "));
    }

    /// Whether all required programs are attached: the egress program always, and the balancer where clients' packets
    /// arrive.
    pub fn is_whole(&self) -> bool {
        // `xdpMode: none` disables the balancer at every hook, including TC.
        let is_balancer_enabled = self.uplink.xdp != XdpMode::None;
        // A side device is an interface other than an uplink behind which there may be clients.
        let receives_clients = self.role == Role::Uplink || is_side_device(&self.uplink);
        let needs_balancer = is_balancer_enabled && receives_clients;

        let has_balancer = self.ingress != Ingress::None;
        let has_egress_program = self.egress != Egress::None;
        has_egress_program && (has_balancer || !needs_balancer)
    }

    /// The time that the link has left to come back, after our change of XDP or offloads has made its driver reset it.
    /// Until then, a missing carrier is no link failure. `None` if there is no such time.
    pub fn reset_remaining(&self) -> Option<Duration> {
        RESET_TIMEOUT.checked_sub(self.last_link_reset?.elapsed())
    }

    /// Detaches the programs, but leaves the clsact qdisc in place. The TC programs are detached even if that fails for
    /// XDP, and the first error is returned.
    pub fn detach(self) -> Result<(), String> {
        let xdp_result = match self.xdp {
            Some(link) => link.detach(),
            None => Ok(()),
        };
        let tc_result =
            self.tc_ingress.into_iter().chain(self.tc_egress).try_for_each(TcLink::detach);

        xdp_result.and(tc_result).map_err(|error| format!("{error:#}"))
    }

    /// Consumes this attachment without detaching its programs, so that new ones can replace them without a gap.
    pub(crate) fn keep_attached(self) {
        // Only TC needs a step here. Dropping a pinned XDP link leaves it attached, but a clsact filter has no pin.
        for link in self.tc_ingress.into_iter().chain(self.tc_egress) {
            link.keep_attached();
        }
    }

    /// The name of a program that another process has detached.
    pub(crate) fn detached_program(&self, target: &Target<'_>) -> Option<&'static str> {
        if self.xdp.as_ref().is_some_and(|link| link.is_detached(target)) {
            Some("XDP program")
        } else if self.tc_egress.as_ref().is_some_and(|link| link.is_detached(target)) {
            Some("egress program")
        } else if self.tc_ingress.as_ref().is_some_and(|link| link.is_detached(target)) {
            Some("TC ingress program")
        } else {
            None
        }
    }

    /// Forgets the links that another process has detached, and returns whether there were any.
    pub(crate) fn drop_detached_links(&mut self, target: &Target<'_>) -> bool {
        let mut has_dropped = false;

        // `detach` removes the pins that such a link leaves. If that fails, the next attempt to attach reports it.
        if let Some(link) = self.xdp.take_if(|link| link.is_detached(target)) {
            let _ = link.detach();
            has_dropped = true;
        }
        for tc_link in [&mut self.tc_ingress, &mut self.tc_egress] {
            if let Some(link) = tc_link.take_if(|link| link.is_detached(target)) {
                let _ = link.detach();
                has_dropped = true;
            }
        }
        has_dropped
    }
}

/// Takes over the BPF link that an earlier agent pinned at `pin`, by replacing its program with `program`. If that
/// fails, as it does when the link's interface is gone, removes the pin and returns `None`.
fn adopt_link(pin: &Path, program: BorrowedFd<'_>) -> Option<FdLink> {
    if update_link(pin, program).is_err() {
        let _ = fs::remove_file(pin);
        return None;
    }
    PinnedLink::from_pin(pin).ok().map(FdLink::from)
}

/// How often an interface, or a port below it, has lost its carrier.
fn carrier_losses(interface: &str) -> u64 {
    let device = Path::new("/sys/class/net").join(interface);
    let ports = entries(&device).into_iter().filter(|path| is_lower_device(path));
    ports.chain([device]).filter_map(|path| carrier_down_count(&path)).sum()
}

fn is_lower_device(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"lower_"))
}

fn carrier_down_count(device: &Path) -> Option<u64> {
    let text = fs::read_to_string(device.join("carrier_down_count")).ok()?;
    text.trim().parse().ok()
}

/// Removes the clsact filters that a killed agent left on an interface, and returns whether there were any.
pub(crate) fn detach_clsact(interface: &str, tag: u32) -> Result<bool> {
    let mut had_filters = false;
    for direction in [Direction::Ingress, Direction::Egress] {
        let filters = Filters::read(interface, direction, tag)?;
        had_filters |= filters.remove()?;
    }
    Ok(had_filters)
}

/// Formats an error and its causes as one line, separated by colons.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
