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
    fallback: Option<(String, String)>,
    /// Side devices get the balancer.
    serves_side_devices: bool,
    /// The last contents written to the interface maps.
    devices: Option<Devices>,
    /// A previous agent's programs have been removed from unused interfaces.
    swept: bool,
    /// Skips checking for detached programs until the next audit, because listing filters takes the RTNL lock.
    is_trusted: bool,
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
        self.update_fallback(desired);
        self.serves_side_devices = context.has_frontends && self.uses_only_tc(desired);
        self.bridge_ports.attach(&mut context, &ports, !self.is_trusted);
        // Attach the primary uplink last: once it answers probes, peers forward packets on all links.
        let local = desired.nodes.values().find(|node| node.local);
        let first = local.and_then(|node| node.hop(true)).map(|hop| hop.interface);
        let (last, others): (Vec<_>, Vec<_>) =
            wanted.iter().partition(|(_, (uplink, _))| Some(uplink.index) == first);
        for (name, (uplink, role)) in others.into_iter().chain(last) {
            self.attach(&mut context, name, uplink, *role);
        }
        if self.fallback.is_none() {
            let mut at_tc = self.attachments.iter().filter(|(_, at)| at.ingress == Ingress::Tc);
            self.fallback =
                at_tc.find_map(|(name, at)| Some((name.clone(), at.hook_reason.clone()?)));
            if self.fallback.is_some() {
                self.serves_side_devices = context.has_frontends && self.uses_only_tc(desired);
                for (name, (uplink, role)) in &wanted {
                    self.attach(&mut context, name, uplink, *role);
                }
            }
        }
        if let Some(pins) = context.pins.filter(|_| !self.is_trusted && !self.uses_xdp()) {
            xdp_chain::unpin_program(pins.maps());
        }
        for (name, attachment) in &mut self.attachments {
            let is_balancing =
                attachment.role == Role::Uplink && attachment.ingress != Ingress::None;
            let forwards = is_balancing && !desired.frontends.is_empty();
            if forwards && self.without_lro.insert(attachment.uplink.index) {
                attachment.disable_lro(name);
            }
        }
        self.is_trusted = true;
        Ok(())
    }

    /// XDP could not send a NAT reply to a side device: bridges and most drivers drop such frames.
    fn uses_only_tc(&self, desired: &DataPlane) -> bool {
        desired.uplinks.iter().all(|(name, uplink)| {
            let planned = self.with_fallback(name, uplink);
            let attached = self.attachments.get(name);
            let is_native = attached.is_some_and(|at| at.ingress == Ingress::Native);
            planned.xdp == XdpMode::Tc && !(planned.keeps_native && is_native)
        })
    }

    /// Makes the next [`apply`](Self::apply) reattach programs that another process has detached.
    pub(crate) fn audit(&mut self) {
        self.is_trusted = false;
    }

    /// Makes the next [`apply`](Self::apply) switch to reloaded programs. The old ones stay attached until then.
    pub(crate) fn renew(&mut self) {
        std::mem::take(&mut self.attachments).into_values().for_each(Attachment::keep_attached);
    }

    /// Detaches from all interfaces. Returns those to which this instance added a clsact qdisc.
    pub(crate) fn clear(&mut self) -> BTreeSet<u32> {
        let mut qdiscs = self.bridge_ports.qdiscs();
        self.bridge_ports.retain(&BTreeSet::new());
        for (name, attachment) in std::mem::take(&mut self.attachments) {
            qdiscs.extend(attachment.added_clsact.then_some(attachment.uplink.index));
            detach(&name, attachment);
        }
        qdiscs
    }

    /// Detaches from removed or changed interfaces, including those that only a previous agent used.
    fn release(
        &mut self,
        context: &AttachContext<'_>,
        wanted: &BTreeMap<&String, (&Uplink, Role)>,
        ports: &BTreeSet<u32>,
    ) {
        self.bridge_ports.retain(ports);
        let stays = |name: &String, at: &Attachment| {
            wanted
                .get(name)
                .is_some_and(|(uplink, role)| uplink.index == at.uplink.index && *role == at.role)
        };
        let gone: Vec<_> = self.attachments.extract_if(.., |name, at| !stays(name, at)).collect();
        if gone.iter().any(|(_, at)| at.role == Role::Uplink) {
            self.fallback = None;
        }
        for (name, attachment) in gone {
            detach(&name, attachment);
        }
        if let Some(pins) = context.pins.filter(|_| !self.swept) {
            let of = |only: Option<Role>| -> BTreeSet<u32> {
                let some =
                    wanted.values().filter(|(_, role)| only.is_none_or(|only| only == *role));
                some.map(|(uplink, _)| uplink.index).collect()
            };
            let mut arriving = &of(Some(Role::Uplink)) | ports;
            for (device, role) in wanted.values() {
                if *role == Role::Replies && is_side_device(device) {
                    arriving.insert(device.index);
                }
            }
            pins.keep_links(&arriving, &of(None));
            remove_filters(pins, context.tag, &arriving, &of(None));
            self.swept = true;
        }
    }

    fn attach(&mut self, context: &mut AttachContext<'_>, name: &str, uplink: &Uplink, role: Role) {
        let mut uplink = self.with_fallback(name, uplink);
        if role == Role::Replies && is_side_device(&uplink) && !self.serves_side_devices {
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
        let state = |at: &Attachment| (at.ingress, at.egress, at.reason.clone());
        let before = old.as_ref().map(state);
        let target = Target { pins: context.pins, tag: context.tag, name, ifindex: uplink.index };
        let attachment = match old {
            Some(mut old) => {
                let lost = !self.is_trusted && old.drop_detached_links(&target);
                if lost {
                    warn!(
                        interface = name,
                        "another process has detached our programs; reattaching them"
                    );
                }
                if lost
                    || old.uplink != uplink
                    || !old.is_whole() && old.tried.elapsed() >= RETRY_INTERVAL
                {
                    old.uplink = uplink;
                    old.attach(context.object, &target);
                } else if !self.is_trusted {
                    old.restore_order(context.object, &target);
                }
                old
            }
            None => Attachment::new(context.object, &target, uplink, role),
        };
        let hooks = match attachment.ingress {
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
        let is_healthy =
            attachment.ingress == Ingress::Tc && attachment.reason == attachment.hook_reason;
        match &attachment.reason {
            _ if before == Some(state(&attachment)) => {}
            None => info!(interface = name, ingress = hooks, egress, "attached eBPF programs"),
            Some(reason) if is_healthy => {
                info!(interface = name, ingress = hooks, egress, %reason, "attached eBPF programs");
            }
            Some(reason) => {
                warn!(interface = name, ingress = hooks, egress, %reason, "eBPF attachment is degraded");
            }
        }
        self.attachments.insert(name.to_owned(), attachment);
    }

    /// Looks for the obstacles to native XDP that only files show.
    fn update_fallback(&mut self, desired: &DataPlane) {
        for (name, uplink) in &desired.uplinks {
            if uplink.xdp == XdpMode::Auto {
                self.fallback.take_if(|(_, reason)| reason == NOT_BALANCING);
            }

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
            self.fallback = Some((name.clone(), reason.to_owned()));
        }
    }

    fn with_fallback(&self, name: &str, uplink: &Uplink) -> Uplink {
        let reason = match &self.fallback {
            None => return uplink.clone(),
            Some(_) if uplink.xdp != XdpMode::Auto => {
                return Uplink { keeps_native: false, ..uplink.clone() };
            }
            Some((cause, reason)) if cause == name => reason.clone(),
            Some((cause, _)) => shares_tc_with(cause),
        };
        Uplink { xdp: XdpMode::Tc, reason: Some(reason), ..uplink.clone() }
    }
}

fn wanted(desired: &DataPlane) -> BTreeMap<&String, (&Uplink, Role)> {
    let replies = desired.reply_devices.iter().map(|(name, one)| (name, (one, Role::Replies)));
    let uplinks = desired.uplinks.iter().map(|(name, one)| (name, (one, Role::Uplink)));
    replies.chain(uplinks).collect()
}

fn detach(name: &str, attachment: Attachment) {
    if let Err(error) = attachment.detach() {
        warn!(interface = name, %error, "failed to detach eBPF programs");
    }
}
