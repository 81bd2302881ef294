//! Reconciles the programs attached to all interfaces, and keeps their hooks compatible.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use tracing::{info, warn};

use super::attach::{Attachment, BridgePorts, Egress, Ingress, Role, Target};
use super::cleanup::remove_filters;
use super::devices::Devices;
use super::object::Object;
use super::pins::Pins;
use super::sync::SyncError;
use super::xdp_chain;
use crate::config::XdpMode;
use crate::linux::offloads;
use crate::plan::{DataPlane, NOT_BALANCING, Uplink, is_side_device, shares_tc_with};

/// The delay before a failed attach is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Felix creates this when it manages XDP. The plan sees only Calico's devices, and with Canal a node without Pods
/// has none.
const CALICO_PINS: &str = "/sys/fs/bpf/calico/xdp";

/// The attachments of all interfaces.
#[derive(Default)]
pub(crate) struct Interfaces {
    attachments: BTreeMap<String, Attachment>,
    pub(crate) bridge_ports: BridgePorts,
    /// The uplinks on which LRO has been switched off, by index.
    without_lro: BTreeSet<u32>,
    /// An uplink that had to use TC, and why. `auto` then means TC until an uplink is removed, so that the hook does
    /// not follow a reason that comes and goes.
    fallback: Option<TcFallback>,
    /// Side devices get the balancer. That needs TC on all uplinks: XDP could not send a NAT reply to a side device,
    /// because bridges and most drivers drop such frames.
    balances_on_side_devices: bool,
    /// The last contents written to the interface maps.
    devices: Option<Devices>,
    /// A previous agent's programs have been removed from unused interfaces.
    has_detached_inherited: bool,
    /// Skips checking for detached programs until the next audit, because listing filters takes the RTNL lock.
    is_audited: bool,
}

struct TcFallback {
    uplink: String,
    reason: String,
}

/// The programs to attach, and where to pin their links.
pub(crate) struct AttachContext<'a> {
    pub(crate) object: &'a mut Object,
    pub(crate) pins: Option<&'a Pins>,
    /// Distinguishes this instance's filters from another's.
    pub(crate) tag: u32,
    pub(crate) has_frontends: bool,
}

impl Interfaces {
    /// The interfaces and how the programs are attached to them.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&String, &Attachment)> {
        self.attachments.iter()
    }

    /// Whether the XDP program is attached anywhere.
    pub(crate) fn uses_xdp(&self) -> bool {
        self.attachments.values().any(|at| matches!(at.ingress, Ingress::Native | Ingress::Generic))
    }

    /// Attaches and detaches programs to match `desired`.
    ///
    /// The first call, and the first after each [`audit`](Self::audit), also checks whether another process has
    /// detached or displaced our programs.
    pub(crate) fn apply(
        &mut self,
        mut context: AttachContext<'_>,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let wanted = wanted(desired);
        let ports = BridgePorts::wanted(desired);
        self.release(&context, &wanted, &ports);

        let devices = Devices::of(desired);
        if self.devices.as_ref() != Some(&devices) {
            devices.write(&mut context.object.maps)?;
            self.devices = Some(devices);
        }

        self.fall_back_to_tc_if_xdp_is_harmful(desired);
        // Side devices are the interfaces other than uplinks behind which there may be clients.
        self.balances_on_side_devices = context.has_frontends && self.uses_only_tc(desired);
        let is_audit_due = !self.is_audited;
        self.bridge_ports.attach(&mut context, &ports, is_audit_due);

        self.attach_all(&mut context, desired, &wanted);
        // If XDP has just failed on one interface, all of them must use TC.
        self.spread_tc_fallback(&mut context, desired, &wanted);

        if is_audit_due
            && !self.uses_xdp()
            && let Some(pins) = context.pins
        {
            xdp_chain::unpin_program(pins.maps());
        }
        if !desired.frontends.is_empty() {
            self.disable_lro();
        }

        self.is_audited = true;
        Ok(())
    }

    /// Attaches the programs to the `wanted` interfaces. The primary uplink, which this node's own IPv4 next hop names,
    /// comes last: as soon as it answers their probes, peers forward packets here on all links.
    fn attach_all(
        &mut self,
        context: &mut AttachContext<'_>,
        desired: &DataPlane,
        wanted: &BTreeMap<&String, (&Uplink, Role)>,
    ) {
        let local = desired.nodes.values().find(|node| node.local);
        let primary_index = local.and_then(|node| node.hop4.as_ref()).map(|hop| hop.interface);
        let (primary, others): (Vec<_>, Vec<_>) =
            wanted.iter().partition(|(_, (uplink, _))| Some(uplink.index) == primary_index);

        for (name, (uplink, role)) in others.into_iter().chain(primary) {
            self.attach(context, name, uplink, *role);
        }
    }

    /// If one interface has just had to use TC instead of XDP, moves the balancer to TC on all others too.
    fn spread_tc_fallback(
        &mut self,
        context: &mut AttachContext<'_>,
        desired: &DataPlane,
        wanted: &BTreeMap<&String, (&Uplink, Role)>,
    ) {
        if self.fallback.is_none()
            && let Some(fallback) = self.find_fallback()
        {
            self.fallback = Some(fallback);
            self.balances_on_side_devices = context.has_frontends && self.uses_only_tc(desired);
            for (name, (uplink, role)) in wanted {
                self.attach(context, name, uplink, *role);
            }
        }
    }

    /// The first interface that uses TC instead of XDP, and why.
    fn find_fallback(&self) -> Option<TcFallback> {
        for (name, attachment) in &self.attachments {
            if attachment.ingress == Ingress::Tc
                && let Some(reason) = &attachment.hook_reason
            {
                return Some(TcFallback { uplink: name.clone(), reason: reason.clone() });
            }
        }
        None
    }

    /// Switches LRO off once for each uplink that has the balancer.
    fn disable_lro(&mut self) {
        for (name, attachment) in &mut self.attachments {
            let is_balancing =
                attachment.role == Role::Uplink && attachment.ingress != Ingress::None;
            if is_balancing && self.without_lro.insert(attachment.uplink.index) {
                attachment.disable_lro(name);
            }
        }
    }

    /// Whether all uplinks run the balancer at TC, and none at XDP.
    fn uses_only_tc(&self, desired: &DataPlane) -> bool {
        desired.uplinks.iter().all(|(name, uplink)| {
            let planned = self.with_tc_fallback(name, uplink);
            let attached = self.attachments.get(name);
            let is_native = attached.is_some_and(|at| at.ingress == Ingress::Native);
            // An attached native XDP program may be kept despite the plan, because detaching it might reset the link.
            let stays_at_xdp = planned.keeps_native && is_native;
            planned.xdp == XdpMode::Tc && !stays_at_xdp
        })
    }

    /// Makes the next [`apply`](Self::apply) reattach programs that another process has detached.
    pub(crate) fn audit(&mut self) {
        self.is_audited = false;
    }

    /// Forgets the attachments without detaching their programs, so that the next [`apply`](Self::apply) replaces those
    /// with the ones that are loaded then.
    pub(crate) fn forget_attachments(&mut self) {
        for attachment in std::mem::take(&mut self.attachments).into_values() {
            attachment.keep_attached();
        }
    }

    /// Detaches from all interfaces. Returns those to which this instance added a clsact qdisc.
    pub(crate) fn clear(&mut self) -> BTreeSet<u32> {
        let mut qdiscs = self.bridge_ports.qdiscs();
        self.bridge_ports.retain(&BTreeSet::new());

        for (name, attachment) in std::mem::take(&mut self.attachments) {
            if attachment.added_clsact {
                qdiscs.insert(attachment.uplink.index);
            }
            detach(&name, attachment);
        }
        qdiscs
    }

    /// Detaches the programs from the interfaces that are no longer `wanted` or have another index or role, and from
    /// the bridge ports that are not in `ports`. The first call also detaches those that only a previous agent used.
    fn release(
        &mut self,
        context: &AttachContext<'_>,
        wanted: &BTreeMap<&String, (&Uplink, Role)>,
        ports: &BTreeSet<u32>,
    ) {
        self.bridge_ports.retain(ports);

        let gone: Vec<_> = self
            .attachments
            .extract_if(.., |name, attachment| {
                let Some((uplink, role)) = wanted.get(name) else { return true };
                uplink.index != attachment.uplink.index || *role != attachment.role
            })
            .collect();
        for (name, attachment) in gone {
            // The removed uplink may have been the reason for falling back from XDP to TC.
            if attachment.role == Role::Uplink {
                self.fallback = None;
            }
            detach(&name, attachment);
        }

        if !self.has_detached_inherited
            && let Some(pins) = context.pins
        {
            detach_inherited(pins, context.tag, wanted, ports);
            self.has_detached_inherited = true;
        }
    }

    /// Creates or refreshes an interface's attachment, and logs any change.
    fn attach(&mut self, context: &mut AttachContext<'_>, name: &str, uplink: &Uplink, role: Role) {
        let mut uplink = self.with_tc_fallback(name, uplink);
        // A side device is no uplink, but may have clients behind it. It gets the balancer only if all uplinks use TC.
        let may_have_clients = role == Role::Replies && is_side_device(&uplink);
        if may_have_clients && !self.balances_on_side_devices {
            uplink.xdp = XdpMode::None;
            if context.has_frontends && !self.attachments.contains_key(name) {
                info!(
                    interface = name,
                    "with XDP, clients on this interface do not reach the VIPs' balanced ports; \
                     if it has any, set xdpMode: tc"
                );
            }
        }

        let old = self.attachments.remove(name);
        let before = old.as_ref().map(state);
        let target = Target { pins: context.pins, tag: context.tag, name, ifindex: uplink.index };
        let attachment = match old {
            Some(mut attachment) => {
                self.refresh(&mut attachment, context.object, &target, uplink);
                attachment
            }
            None => Attachment::new(context.object, &target, uplink, role),
        };

        if before != Some(state(&attachment)) {
            log_attachment(name, &attachment, role);
        }
        self.attachments.insert(name.to_owned(), attachment);
    }

    /// Attaches an interface's programs again if its plan (`uplink`) has changed or a program is missing. During an
    /// audit, the periodic check against the kernel, also repairs programs that another process has detached or
    /// displaced.
    fn refresh(
        &self,
        attachment: &mut Attachment,
        object: &mut Object,
        target: &Target<'_>,
        uplink: Uplink,
    ) {
        let is_audit = !self.is_audited;
        let was_detached = is_audit && attachment.drop_detached_links(target);
        if was_detached {
            warn!(
                interface = target.name,
                "another process has detached our programs; reattaching them"
            );
        }

        let must_retry = !attachment.is_whole() && attachment.tried.elapsed() >= RETRY_INTERVAL;
        if was_detached || must_retry || attachment.uplink != uplink {
            attachment.uplink = uplink;
            attachment.attach(object, target);
        } else if is_audit {
            attachment.restore_order(object, target);
        }
    }

    /// Sets `fallback`, which moves all uplinks from XDP to TC, if native XDP would conflict with Calico or cost an
    /// uplink its offloads. The planner cannot see either, because they show only in the host's `/sys`.
    fn fall_back_to_tc_if_xdp_is_harmful(&mut self, desired: &DataPlane) {
        for (name, uplink) in &desired.uplinks {
            // The planner also chooses TC while there is nothing to balance. That fallback ends once it allows XDP
            // again.
            let was_only_idle =
                self.fallback.as_ref().is_some_and(|fallback| fallback.reason == NOT_BALANCING);
            if was_only_idle && uplink.xdp == XdpMode::Auto {
                self.fallback = None;
            }

            // `keeps_native` means that an earlier agent's native XDP program would stay attached.
            let may_use_xdp = uplink.xdp == XdpMode::Auto || uplink.keeps_native;
            if !may_use_xdp || self.fallback.is_some() {
                continue;
            }

            let is_attached = self.attachments.get(name).is_some_and(|at| at.uplink == *uplink);
            let reason = if Path::new(CALICO_PINS).exists() {
                "Calico manages the XDP hook on this host"
            } else if !is_attached && offloads::are_lost_under_xdp(name) {
                "XDP would turn off the hypervisor's receive offloads for the whole host"
            } else {
                continue;
            };
            self.fallback = Some(TcFallback { uplink: name.clone(), reason: reason.to_owned() });
        }
    }

    /// Returns an uplink's plan, adjusted if the host has fallen back from XDP to TC. The mode `auto` then becomes TC.
    /// Any other mode stays, but loses the permission to keep an earlier agent's native XDP program attached.
    fn with_tc_fallback(&self, name: &str, uplink: &Uplink) -> Uplink {
        let Some(fallback) = &self.fallback else { return uplink.clone() };
        if uplink.xdp != XdpMode::Auto {
            return Uplink { keeps_native: false, ..uplink.clone() };
        }

        let has_caused_fallback = fallback.uplink == name;
        let reason = if has_caused_fallback {
            fallback.reason.clone()
        } else {
            shares_tc_with(&fallback.uplink)
        };
        Uplink { xdp: XdpMode::Tc, reason: Some(reason), ..uplink.clone() }
    }
}

/// The interfaces that need programs, by name, each with its role. One that is both an uplink and a reply device counts
/// as an uplink.
fn wanted(desired: &DataPlane) -> BTreeMap<&String, (&Uplink, Role)> {
    let mut wanted = BTreeMap::new();
    for (name, device) in &desired.reply_devices {
        wanted.insert(name, (device, Role::Replies));
    }
    for (name, uplink) in &desired.uplinks {
        wanted.insert(name, (uplink, Role::Uplink));
    }
    wanted
}

/// Detaches a previous agent's programs from the hooks that are no longer wanted. All `wanted` interfaces keep their
/// egress program. The ingress program stays on the bridge `ports`, and where clients' packets may arrive.
fn detach_inherited(
    pins: &Pins,
    tag: u32,
    wanted: &BTreeMap<&String, (&Uplink, Role)>,
    ports: &BTreeSet<u32>,
) {
    let mut ingress = ports.clone();
    let mut egress = BTreeSet::new();
    for (device, role) in wanted.values() {
        if *role == Role::Uplink || is_side_device(device) {
            ingress.insert(device.index);
        }
        egress.insert(device.index);
    }

    pins.keep_links(&ingress, &egress);
    remove_filters(pins, tag, &ingress, &egress);
}

/// The part of an attachment whose changes are logged.
fn state(attachment: &Attachment) -> (Ingress, Egress, Option<String>) {
    (attachment.ingress, attachment.egress, attachment.reason.clone())
}

fn log_attachment(name: &str, attachment: &Attachment, role: Role) {
    let ingress = match attachment.ingress {
        Ingress::None if role == Role::Replies => "replies only",
        Ingress::Native => "native XDP",
        Ingress::Generic => "generic XDP",
        Ingress::Tc => "TC ingress",
        Ingress::None => "no balancer",
    };
    let egress = match attachment.egress {
        Egress::Tcx => "tcx",
        Egress::Clsact => "clsact",
        Egress::None => "none",
    };

    // At TC, a reason that only explains the choice of hook is no fault.
    let is_healthy =
        attachment.ingress == Ingress::Tc && attachment.reason == attachment.hook_reason;
    match &attachment.reason {
        None => info!(interface = name, ingress, egress, "attached eBPF programs"),
        Some(reason) if is_healthy => {
            info!(interface = name, ingress, egress, %reason, "attached eBPF programs");
        }
        Some(reason) => {
            warn!(interface = name, ingress, egress, %reason, "eBPF attachment is degraded");
        }
    }
}

fn detach(name: &str, attachment: Attachment) {
    if let Err(error) = attachment.detach() {
        warn!(interface = name, %error, "failed to detach eBPF programs");
    }
}
