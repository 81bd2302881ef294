//! Attaches the programs to one interface, and reports the hooks in use.

mod bridge_ports;
mod clsact;
mod tc;
mod xdp;

use std::fs;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};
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
    /// When our programs were last moved to the front, and how long the next move has to wait.
    moved: Option<(Instant, Duration)>,
    /// When the driver last reset the link because of us.
    reset: Option<Instant>,
    xdp: Option<XdpLink>,
    tc_ingress: Option<TcLink>,
    tc_egress: Option<TcLink>,
}

impl Attachment {
    /// Whether the balancer runs at TC ingress.
    pub fn has_tc_ingress(&self) -> bool {
        self.tc_ingress.is_some()
    }

    /// Attaches the programs to an interface. Failures are recorded in `reason`.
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
            tried: Instant::now(),
            hook_reason: None,
            egress_error: None,
            order_error: None,
            moved: None,
            reset: None,
            xdp: None,
            tc_ingress: None,
            tc_egress: None,
        };
        attachment.attach(object, target);
        attachment
    }

    /// Attaches what is missing, and moves the balancer to the hook that `self.uplink` asks for.
    pub(crate) fn attach(&mut self, object: &mut Object, target: &Target<'_>) {
        self.tried = Instant::now();
        // Egress first: peers forward connections here as soon as the balancer answers their probes.
        if self.tc_egress.is_none() {
            let link = TcLink::attach(object, target, Direction::Egress);
            self.egress_error = link
                .as_ref()
                .err()
                .map(|error| format!("failed to attach the egress program: {error:#}"));
            self.tc_egress = link.ok();
        }
        if self.role == Role::Uplink {
            let losses = carrier_losses(target.name);
            let uses_driver = self.ingress == Ingress::Native
                || xdp::pinned_mode(target) == Some(Ingress::Native);
            self.hook_reason = self
                .attach_balancer(object, target)
                .unwrap_or_else(|error| Some(format!("{error:#}")));
            if (uses_driver || self.xdp.is_some()) && carrier_losses(target.name) != losses {
                info!(
                    interface = target.name,
                    "the driver reset the link for XDP; this is not a link failure"
                );
                self.reset = Some(Instant::now());
            }
        } else {
            let result = if is_side_device(&self.uplink) {
                self.use_tc(object, target)
            } else {
                self.detach_tc(target)
            };
            self.hook_reason = result.err().map(|error| format!("{error:#}"));
        }
        self.restore_order(object, target);
    }

    /// LRO merges segments irreversibly, so the result could not be forwarded. The kernel switches it off for its own
    /// forwarding too, and never on again (net/core/dev.c, `dev_disable_lro`).
    pub(crate) fn disable_lro(&mut self, name: &str) {
        const LRO: &str = "rx-lro";
        for interface in offloads::with_lower_devices(name) {
            if !offloads::is_on(&interface, LRO).unwrap_or(false) {
                continue;
            }
            // Some drivers reset the link for this.
            self.reset = Some(Instant::now());
            match offloads::switch_off(&interface, LRO) {
                Ok(()) => info!(interface, "switched off LRO, which breaks forwarding"),
                Err(error) => {
                    warn!(interface, %error, "failed to switch off LRO; uploads to other hosts may stall");
                }
            }
        }
    }

    /// Returns why the hook is not native XDP. The new hook is attached before the old one is detached: a packet of an
    /// established connection may pass both, but the kernel would reset one that passes neither.
    fn attach_balancer(
        &mut self,
        object: &mut Object,
        target: &Target<'_>,
    ) -> Result<Option<String>> {
        let mode = match self.uplink.xdp {
            XdpMode::Tc
                if self.uplink.keeps_native
                    && xdp::pinned_mode(target) == Some(Ingress::Native) =>
            {
                XdpMode::Auto
            }
            mode => mode,
        };
        let xdp = match mode {
            XdpMode::Auto | XdpMode::Native => Ingress::Native,
            XdpMode::Generic => Ingress::Generic,
            XdpMode::Tc => return self.use_tc(object, target).map(|()| self.uplink.reason.clone()),
            XdpMode::None => {
                self.detach_xdp(target)?;
                return self.detach_tc(target).map(|()| Some("xdpMode: none".to_owned()));
            }
        };
        match self.use_xdp(object, target, xdp) {
            Ok(()) => self.detach_tc(target).map(|()| None),
            Err(error) if mode == XdpMode::Auto => {
                self.use_tc(object, target).map(|()| Some(format!("{error:#}")))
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

    fn use_xdp(&mut self, object: &mut Object, target: &Target<'_>, mode: Ingress) -> Result<()> {
        let current = self.xdp.as_ref().map(|link| link.mode).or_else(|| xdp::pinned_mode(target));
        if current.is_some_and(|current| current != mode) {
            // The two XDP modes exclude each other, so TC bridges the gap.
            self.use_tc(object, target)?;
        }
        if self.xdp.is_none() {
            self.xdp = Some(XdpLink::attach(object, target, mode)?);
        }
        Ok(())
    }

    fn use_tc(&mut self, object: &mut Object, target: &Target<'_>) -> Result<()> {
        if self.tc_ingress.is_none() {
            let link = TcLink::attach(object, target, Direction::Ingress);
            self.tc_ingress = Some(link.context("failed to attach at TC ingress")?);
        }
        self.detach_xdp(target)
    }

    fn detach_xdp(&mut self, target: &Target<'_>) -> Result<()> {
        let result = self.xdp.take().map_or_else(|| xdp::detach_inherited(target), XdpLink::detach);
        result.context("failed to detach from XDP")
    }

    fn detach_tc(&mut self, target: &Target<'_>) -> Result<()> {
        let inherited = || tc::detach_inherited(target, Direction::Ingress);
        self.tc_ingress
            .take()
            .map_or_else(inherited, TcLink::detach)
            .context("failed to detach from TC ingress")
    }

    /// Moves our TC programs to the front if another product has attached ahead of them.
    pub(crate) fn restore_order(&mut self, object: &mut Object, target: &Target<'_>) {
        let links = self.tc_egress.iter_mut().chain(&mut self.tc_ingress);
        let behind: Vec<_> = links.filter(|link| link.order(target) == Order::Behind).collect();
        if behind.is_empty() {
            self.order_error = None;
        } else if self.moved.is_some_and(|(at, delay)| at.elapsed() < delay) {
            self.order_error
                .get_or_insert_with(|| format!("{BEHIND}, and keeps taking that position"));
        } else {
            info!(interface = target.name, "{BEHIND}; moving ours to the front");
            let result = behind.into_iter().try_for_each(|link| link.move_first(object, target));
            self.order_error =
                result.err().map(|error| format!("{BEHIND}, and moving ours failed: {error:#}"));
            // Each move runs the verifier, and the other product may insist on being first too.
            let recent = self.moved.filter(|(at, _)| at.elapsed() < 2 * MAX_MOVE_DELAY);
            let delay = recent.map_or(MIN_MOVE_DELAY, |(_, delay)| MAX_MOVE_DELAY.min(2 * delay));
            self.moved = Some((Instant::now(), delay));
        }
        self.summarize();
    }

    /// Derives the public fields from the links.
    fn summarize(&mut self) {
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

    /// Whether all required programs are attached.
    pub fn is_whole(&self) -> bool {
        let ingress = self.ingress != Ingress::None
            || self.uplink.xdp == XdpMode::None
            || (self.role == Role::Replies && !is_side_device(&self.uplink));
        ingress && self.egress != Egress::None
    }

    /// For how much longer a missing carrier is the result of our own attach or detach.
    pub fn reset_remaining(&self) -> Option<Duration> {
        RESET_TIMEOUT.checked_sub(self.reset?.elapsed())
    }

    /// Detaches the programs, but leaves the clsact qdisc in place.
    pub fn detach(self) -> Result<(), String> {
        let xdp = self.xdp.map_or(Ok(()), XdpLink::detach);
        let tc = self.tc_ingress.into_iter().chain(self.tc_egress).try_for_each(TcLink::detach);
        xdp.and(tc).map_err(|error| format!("{error:#}"))
    }

    /// Leaves the programs attached for the next attachment to replace.
    pub(crate) fn keep_attached(self) {
        self.tc_ingress.into_iter().chain(self.tc_egress).for_each(TcLink::keep_attached);
    }

    /// The name of a program that another process has detached.
    pub(crate) fn detached_program(&self, target: &Target<'_>) -> Option<&'static str> {
        let is_lost = |link: &Option<TcLink>| {
            link.as_ref().is_some_and(|it| it.order(target) == Order::Detached)
        };
        if self.xdp.as_ref().is_some_and(|link| link.is_detached(target)) {
            Some("XDP program")
        } else if is_lost(&self.tc_egress) {
            Some("egress program")
        } else {
            is_lost(&self.tc_ingress).then_some("TC ingress program")
        }
    }

    /// Forgets the links that another process has detached, and returns whether there were any.
    pub(crate) fn drop_detached_links(&mut self, target: &Target<'_>) -> bool {
        // If a pin cannot be removed, the next attach reports it.
        let xdp = self.xdp.take_if(|link| link.is_detached(target)).map(XdpLink::detach);
        let tc = [&mut self.tc_ingress, &mut self.tc_egress]
            .map(|link| link.take_if(|it| it.order(target) == Order::Detached).map(TcLink::detach));
        xdp.is_some() || tc.iter().any(Option::is_some)
    }
}

/// Points the link that an earlier agent pinned to this program. One whose interface is gone is removed.
fn adopt(pin: &Path, program: BorrowedFd<'_>) -> Option<FdLink> {
    if update_link(pin, program).is_err() {
        let _ = fs::remove_file(pin);
        return None;
    }
    PinnedLink::from_pin(pin).ok().map(FdLink::from)
}

/// How often an interface, or a port below it, has lost its carrier.
fn carrier_losses(interface: &str) -> u64 {
    let device = Path::new("/sys/class/net").join(interface);
    let is_port = |path: &PathBuf| {
        path.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"lower_"))
    };
    let count = |path: PathBuf| {
        fs::read_to_string(path.join("carrier_down_count")).ok()?.trim().parse::<u64>().ok()
    };
    entries(&device).into_iter().filter(is_port).chain([device]).filter_map(count).sum()
}

/// Removes the clsact filters that a killed agent left on an interface, and returns whether there were any.
pub(crate) fn detach_clsact(interface: &str, tag: u32) -> Result<bool, String> {
    let remove = |direction| Filters::read(interface, direction, tag)?.remove();
    let ingress = remove(Direction::Ingress).map_err(|error| chain(&error))?;
    Ok(remove(Direction::Egress).map_err(|error| chain(&error))? || ingress)
}

/// An error with its causes on one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
