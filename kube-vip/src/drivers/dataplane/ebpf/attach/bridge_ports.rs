//! Attaches the program that hides our packets from `br_netfilter` to the ports of bridge uplinks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use tracing::warn;

use super::Target;
use super::tc::TcLink;
use crate::drivers::dataplane::ebpf::interfaces::AttachContext;
use crate::drivers::dataplane::ebpf::object::{Direction, Object};
use crate::drivers::dataplane::ebpf::pins::interface_name;
use crate::plan::DataPlane;

/// The bridge ports to which the program has been attached, or failed to attach.
#[derive(Default)]
pub(crate) struct BridgePorts {
    /// Each port's link or error, by interface index.
    links: BTreeMap<u32, Result<TcLink, String>>,
}

impl BridgePorts {
    /// Lists the interface indices of the bridge ports that need the program. Those are the ports of each uplink that
    /// is a bridge and passes its frames to netfilter (`br_netfilter`).
    pub(crate) fn ports_needing_program(desired: &DataPlane) -> BTreeSet<u32> {
        let mut ports = BTreeSet::new();
        for (name, uplink) in &desired.uplinks {
            if !uplink.ports.is_empty() && calls_netfilter(name) {
                ports.extend(&uplink.ports);
            }
        }
        ports
    }

    /// Detaches the program from every bridge port whose interface index is not in `wanted`.
    pub(crate) fn detach_all_except(&mut self, wanted: &BTreeSet<u32>) {
        for (ifindex, link) in self.links.extract_if(.., |index, _| !wanted.contains(index)) {
            if let Ok(link) = link
                && let Err(error) = link.detach()
            {
                warn!(ifindex, %error, "failed to detach from a bridge port");
            }
        }
    }

    /// Detaches the program from all bridge ports.
    pub(crate) fn detach_all(&mut self) {
        let no_ports = BTreeSet::new();
        self.detach_all_except(&no_ports);
    }

    /// Attaches the program that hides our packets from `br_netfilter` to the `wanted` bridge ports that have not been
    /// tried yet. During a periodic check (`is_audit`), also retries failures, and replaces programs that another
    /// process has detached.
    pub(crate) fn attach(
        &mut self,
        context: &mut AttachContext<'_>,
        wanted: &BTreeSet<u32>,
        is_audit: bool,
    ) {
        for &ifindex in wanted {
            if !is_audit && self.links.contains_key(&ifindex) {
                continue;
            }

            let Some(name) = &interface_name(ifindex) else { continue };
            let target = Target { pins: context.pins, tag: context.tag, name, ifindex };
            if let Some(Ok(link)) = self.links.get(&ifindex)
                && !link.is_detached(&target)
            {
                continue;
            }

            // Drop the old link first. Dropping a clsact link removes the port's filter, even if that is a new one.
            self.links.remove(&ifindex);

            let link = attach_port(context.object, &target).map_err(|error| {
                format!(
                    "failed to attach to the bridge port {name}, so netfilter sees its packets \
                     before the balancer: {error:#}; bpftool net show dev {name}"
                )
            });
            self.links.insert(ifindex, link);
        }
    }

    /// Leaves the programs to the next agent.
    pub(crate) fn keep_attached(&mut self) {
        for link in std::mem::take(&mut self.links).into_values().flatten() {
            link.keep_attached();
        }
    }

    pub(crate) fn errors(&self) -> impl Iterator<Item = &String> {
        self.links.values().filter_map(|link| link.as_ref().err())
    }

    /// The interface indices of the bridge ports to which this kube-vip instance added a clsact qdisc.
    pub(crate) fn qdiscs(&self) -> BTreeSet<u32> {
        let mut ports = BTreeSet::new();
        for (ifindex, link) in &self.links {
            if let Ok(link) = link
                && link.added_qdisc
            {
                ports.insert(*ifindex);
            }
        }
        ports
    }
}

fn attach_port(object: &mut Object, target: &Target<'_>) -> Result<TcLink> {
    TcLink::attach_program(object.bridge_port()?, target, Direction::Ingress)
}

pub(crate) fn is_bridge_port(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("brport").exists()
}

/// Whether a bridge passes IPv4 or IPv6 frames to netfilter. Either the global sysctl or the bridge's own option
/// enables that (`net/bridge/br_netfilter_hooks.c`, `br_nf_pre_routing`).
fn calls_netfilter(bridge: &str) -> bool {
    ["iptables", "ip6tables"].iter().any(|family| {
        let option = read_switch(&format!("/sys/class/net/{bridge}/bridge/nf_call_{family}"));
        let sysctl = read_switch(&format!("/proc/sys/net/bridge/bridge-nf-call-{family}"));
        let (Some(option), Some(sysctl)) = (option, sysctl) else { return false };
        option || sysctl
    })
}

fn read_switch(path: &str) -> Option<bool> {
    let text = std::fs::read_to_string(path).ok()?;
    Some(text.trim() != "0")
}
