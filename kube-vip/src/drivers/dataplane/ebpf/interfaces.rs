//! Reconciles the programs attached to all interfaces, and keeps their hooks compatible.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use tracing::{info, warn};

use super::attach::{Attachment, BridgePorts, Egress, Ingress, Role, Target};
use super::cleanup::remove_filters_except;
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

/// The interfaces that need programs, by name, each with its plan and its role.
type WantedInterfaces<'a> = BTreeMap<&'a String, (&'a Uplink, Role)>;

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
        self.attachments
            .values()
            .any(|attachment| matches!(attachment.ingress, Ingress::Native | Ingress::Generic))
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
        let wanted = wanted_interfaces(desired);
        let wanted_bridge_ports = BridgePorts::ports_needing_program(desired);
        let is_audit_due = !self.is_audited;

        self.detach_unwanted(&context, &wanted, &wanted_bridge_ports);
        self.update_interface_maps(context.object, desired)?;

        // Use TC instead of XDP if XDP would conflict with Calico or turn off offloads.
        self.update_tc_fallback(desired);

        // Decide whether interfaces other than uplinks get the load-balancing program too.
        self.update_balancing_on_side_devices(&context, desired);

        self.bridge_ports.attach(&mut context, &wanted_bridge_ports, is_audit_due);
        self.attach_all(&mut context, desired, &wanted);
        // If XDP has just failed on one interface, move all to TC: XDP cannot reliably redirect to a TC interface.
        self.spread_tc_fallback(&mut context, desired, &wanted);

        // Unpin an unused XDP program. The next agent would otherwise have to load a replacement for it.
        if is_audit_due
            && !self.uses_xdp()
            && let Some(pins) = context.pins
        {
            xdp_chain::unpin_program(pins.maps());
        }
        // Packets that large receive offload (LRO) has merged cannot be forwarded to backends.
        if !desired.frontends.is_empty() {
            self.disable_lro();
        }

        self.is_audited = true;
        Ok(())
    }

    /// Writes the eBPF maps that describe this host's interfaces, unless their contents are unchanged.
    fn update_interface_maps(
        &mut self,
        object: &mut Object,
        desired: &DataPlane,
    ) -> Result<(), SyncError> {
        let devices = Devices::of(desired);
        if self.devices.as_ref() != Some(&devices) {
            devices.write(&mut object.maps)?;
            self.devices = Some(devices);
        }
        Ok(())
    }

    /// Decides whether side devices get the load-balancing program. A side device is not an uplink, but clients may
    /// send through it.
    fn update_balancing_on_side_devices(
        &mut self,
        context: &AttachContext<'_>,
        desired: &DataPlane,
    ) {
        // The uplinks must use TC, because bridges and most drivers would drop the NAT replies that XDP sends to them.
        self.balances_on_side_devices = context.has_frontends && self.uses_only_tc(desired);
    }

    /// Attaches the programs to the `wanted` interfaces, and to the primary uplink last. Once the program on that
    /// uplink answers the peers' probes, they forward packets to this host on all links. The other interfaces must be
    /// ready by then.
    fn attach_all(
        &mut self,
        context: &mut AttachContext<'_>,
        desired: &DataPlane,
        wanted: &WantedInterfaces<'_>,
    ) {
        // The plan describes each node by the next hop that reaches it. This node's entry names its primary uplink.
        let this_node = desired.nodes.values().find(|node| node.local);
        let own_ipv4_hop = this_node.and_then(|node| node.hop4.as_ref());
        let primary_index = own_ipv4_hop.map(|hop| hop.interface);
        let (primary, others): (Vec<_>, Vec<_>) =
            wanted.iter().partition(|(_, (uplink, _))| Some(uplink.index) == primary_index);

        for (name, (uplink, role)) in others.into_iter().chain(primary) {
            self.attach(context, name, uplink, *role);
        }
    }

    /// If one interface has just had to use TC instead of XDP, moves the balancer to TC on all others too.
    ///
    /// XDP and TC cannot be mixed: most drivers drop the frames that XDP redirects to them, unless they run an XDP
    /// program themselves.
    fn spread_tc_fallback(
        &mut self,
        context: &mut AttachContext<'_>,
        desired: &DataPlane,
        wanted: &WantedInterfaces<'_>,
    ) {
        if self.fallback.is_none()
            && let Some(failed_uplink) = self.find_fallback()
        {
            self.fallback = Some(failed_uplink);

            // Interfaces other than uplinks can run the balancer only if all uplinks use TC, which may have become
            // true.
            self.update_balancing_on_side_devices(context, desired);
            // `attach` uses TC instead of XDP while `self.fallback` is set.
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

    /// Switches large receive offload (LRO) off on each uplink that runs the load-balancing program, unless that has
    /// been done before.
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
            let is_native =
                attached.is_some_and(|attachment| attachment.ingress == Ingress::Native);
            // An attached native XDP program may be kept despite the plan, because detaching it might reset the link.
            let stays_at_xdp = planned.keeps_native && is_native;
            planned.xdp == XdpMode::Tc && !stays_at_xdp
        })
    }

    /// Requests an audit, without performing it: the next [`apply`](Self::apply) reattaches the programs that another
    /// process has detached.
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

    /// Detaches the programs from all interfaces. Returns the indices of the interfaces to which this kube-vip instance
    /// added a clsact qdisc. The qdiscs themselves stay.
    pub(crate) fn clear(&mut self) -> BTreeSet<u32> {
        let mut with_own_qdisc = self.bridge_ports.qdiscs();
        self.bridge_ports.detach_all();

        for (name, attachment) in std::mem::take(&mut self.attachments) {
            if attachment.added_clsact {
                with_own_qdisc.insert(attachment.uplink.index);
            }
            detach(&name, attachment);
        }
        with_own_qdisc
    }

    /// Detaches the programs from the interfaces that are no longer `wanted` or have another index or role, and from
    /// the bridge ports that are not in `bridge_ports`. The first call also detaches them from the interfaces that only
    /// a previous agent used.
    fn detach_unwanted(
        &mut self,
        context: &AttachContext<'_>,
        wanted: &WantedInterfaces<'_>,
        bridge_ports: &BTreeSet<u32>,
    ) {
        self.bridge_ports.detach_all_except(bridge_ports);

        let unwanted: Vec<_> = self
            .attachments
            .extract_if(.., |name, attachment| {
                let Some((uplink, role)) = wanted.get(name) else { return true };
                uplink.index != attachment.uplink.index || *role != attachment.role
            })
            .collect();
        for (name, attachment) in unwanted {
            // The removed uplink may have been the reason for falling back from XDP to TC.
            if attachment.role == Role::Uplink {
                self.fallback = None;
            }
            detach(&name, attachment);
        }

        if !self.has_detached_inherited
            && let Some(pins) = context.pins
        {
            detach_inherited(pins, context.tag, wanted, bridge_ports);
            self.has_detached_inherited = true;
        }
    }

    /// Attaches the programs to an interface with the `requested` settings, or refreshes its existing attachment. Logs
    /// any change.
    fn attach(
        &mut self,
        context: &mut AttachContext<'_>,
        name: &str,
        requested: &Uplink,
        role: Role,
    ) {
        let mut plan = self.with_tc_fallback(name, requested);

        // A side device is not an uplink, but clients may send through it. Its balancer is usable only if there are
        // frontends and no uplink uses XDP.
        if role == Role::Replies && is_side_device(&plan) {
            self.disable_side_device_balancer_if_unusable(name, &mut plan, context.has_frontends);
        }
        let target = Target { pins: context.pins, tag: context.tag, name, ifindex: plan.index };

        let existing = self.attachments.remove(name);
        let old_state = existing.as_ref().map(logged_state);
        let attachment = match existing {
            Some(mut attachment) => {
                self.refresh(&mut attachment, context.object, &target, plan);
                attachment
            }
            None => Attachment::new(context.object, &target, plan, role),
        };

        if old_state != Some(logged_state(&attachment)) {
            log_attachment(name, &attachment, role);
        }
        self.attachments.insert(name.to_owned(), attachment);
    }

    /// Disables the load-balancing program in the settings of a side device, unless it can be used there. A side device
    /// is an interface through which clients may send, but not an uplink.
    ///
    /// If XDP is the obstacle, that is logged before the device is first attached.
    fn disable_side_device_balancer_if_unusable(
        &self,
        name: &str,
        device_settings: &mut Uplink,
        has_frontends: bool,
    ) {
        // This is true if there are frontends and all uplinks use TC. XDP could not send NAT replies to a side device,
        // because bridges and most drivers drop such frames.
        if self.balances_on_side_devices {
            return;
        }

        let no_balancer = XdpMode::None;
        device_settings.xdp = no_balancer;
        if has_frontends && !self.attachments.contains_key(name) {
            info!(
                interface = name,
                "with XDP, clients on this interface do not reach the VIPs' balanced ports; \
                 if it has any, set xdpMode: tc"
            );
        }
    }

    /// Attaches an interface's programs again if its `planned` settings have changed or a program is missing.
    ///
    /// If an audit (the periodic check against the kernel) is due, also repairs the programs that another process has
    /// detached or displaced.
    fn refresh(
        &self,
        attachment: &mut Attachment,
        object: &mut Object,
        target: &Target<'_>,
        planned: Uplink,
    ) {
        let is_audit_due = !self.is_audited;
        let was_detached = is_audit_due && attachment.drop_detached_links(target);
        if was_detached {
            warn!(
                interface = target.name,
                "another process has detached our programs; reattaching them"
            );
        }

        let last_attempt_at = attachment.tried;
        let has_all_programs = attachment.is_whole();
        let must_retry = !has_all_programs && last_attempt_at.elapsed() >= RETRY_INTERVAL;
        if was_detached || must_retry || attachment.uplink != planned {
            attachment.uplink = planned;
            attachment.attach(object, target);
        } else if is_audit_due {
            // Move our TC programs back to the front, if another product has attached ahead of them.
            attachment.restore_tc_order(object, target);
        }
    }

    /// Updates `self.fallback`, which moves all uplinks from XDP to TC. Clears it if it only existed because the host
    /// had nothing to balance. Sets it if native XDP would do harm on an uplink.
    fn update_tc_fallback(&mut self, desired: &DataPlane) {
        for (name, uplink) in &desired.uplinks {
            // The planner chooses TC while there is nothing to balance. That is over once it allows XDP on any uplink.
            let is_fallback_for_idle_host =
                self.fallback.as_ref().is_some_and(|fallback| fallback.reason == NOT_BALANCING);
            if is_fallback_for_idle_host && uplink.xdp == XdpMode::Auto {
                self.fallback = None;
            }

            let may_keep_inherited_xdp = uplink.keeps_native;
            let may_use_xdp = uplink.xdp == XdpMode::Auto || may_keep_inherited_xdp;
            if may_use_xdp
                && self.fallback.is_none()
                && let Some(reason) = self.reason_to_avoid_xdp(name, uplink)
            {
                self.fallback =
                    Some(TcFallback { uplink: name.clone(), reason: reason.to_owned() });
            }
        }
    }

    /// Why native XDP would do harm on an uplink, if it would: it may conflict with Calico, or cost the host its
    /// offloads. The planner cannot see either, because they show only in the host's `/sys`.
    fn reason_to_avoid_xdp(&self, name: &str, uplink: &Uplink) -> Option<&'static str> {
        // The offloads are checked only for an uplink that is new or has a new plan. An existing attachment keeps its
        // hook.
        let is_attached_as_planned =
            self.attachments.get(name).is_some_and(|attachment| attachment.uplink == *uplink);

        if Path::new(CALICO_PINS).exists() {
            Some("Calico manages the XDP hook on this host")
        } else if !is_attached_as_planned && offloads::are_lost_under_xdp(name) {
            Some("XDP would turn off the hypervisor's receive offloads for the whole host")
        } else {
            None
        }
    }

    /// Returns an uplink's plan, adjusted if the host has fallen back from XDP to TC. The mode `auto` then becomes TC,
    /// and any other mode stays.
    fn with_tc_fallback(&self, name: &str, uplink: &Uplink) -> Uplink {
        let Some(fallback) = &self.fallback else { return uplink.clone() };
        if uplink.xdp != XdpMode::Auto {
            // A plan for TC may let an earlier agent's XDP program stay attached. Forbid that, because XDP and TC
            // cannot be mixed. A plan for `auto` never has this flag.
            return Uplink { keeps_native: false, ..uplink.clone() };
        }

        let has_caused_fallback = fallback.uplink == name;
        let reason = if has_caused_fallback {
            fallback.reason.clone()
        } else {
            // This builds a message that names the responsible uplink.
            shares_tc_with(&fallback.uplink)
        };
        Uplink { xdp: XdpMode::Tc, reason: Some(reason), ..uplink.clone() }
    }
}

/// The interfaces that need programs, by name, each with its role. One that is both an uplink and a reply device counts
/// as an uplink.
fn wanted_interfaces(desired: &DataPlane) -> WantedInterfaces<'_> {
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
/// egress program. The ingress program stays on the `bridge_ports`, and where clients' packets may arrive.
///
/// `tag` tells this instance's clsact filters from those of other instances.
fn detach_inherited(
    pins: &Pins,
    tag: u32,
    wanted: &WantedInterfaces<'_>,
    bridge_ports: &BTreeSet<u32>,
) {
    let mut kept_ingress = bridge_ports.clone();
    let mut kept_egress = BTreeSet::new();
    for (device, role) in wanted.values() {
        // A side device is no uplink, but may have clients behind it.
        let receives_clients = *role == Role::Uplink || is_side_device(device);
        if receives_clients {
            kept_ingress.insert(device.index);
        }
        kept_egress.insert(device.index);
    }

    // A program is attached either by a pinned link (XDP, TCX) or as a clsact filter.
    pins.unpin_links_except(&kept_ingress, &kept_egress);
    remove_filters_except(pins, tag, &kept_ingress, &kept_egress);
}

/// The part of an attachment whose changes are logged.
fn logged_state(attachment: &Attachment) -> (Ingress, Egress, Option<String>) {
    (attachment.ingress, attachment.egress, attachment.reason.clone())
}

/// Logs at which hooks an interface's programs are attached, as a warning if the attachment is degraded.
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

    // `reason` combines all problems. If it only explains why TC is used instead of XDP (`hook_reason`), nothing is
    // wrong.
    let is_plain_tc_fallback =
        attachment.ingress == Ingress::Tc && attachment.reason == attachment.hook_reason;
    match &attachment.reason {
        None => info!(interface = name, ingress, egress, "attached eBPF programs"),
        Some(reason) if is_plain_tc_fallback => {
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
