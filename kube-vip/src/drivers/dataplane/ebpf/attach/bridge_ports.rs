//! Attaches the program that hides our packets from `br_netfilter` to the ports of bridge uplinks.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use tracing::warn;

use super::tc::TcLink;
use super::{Order, Target};
use crate::drivers::dataplane::ebpf::interfaces::AttachContext;
use crate::drivers::dataplane::ebpf::object::Direction;
use crate::drivers::dataplane::ebpf::pins::interface_name;
use crate::plan::DataPlane;

/// Each port's link or error, by interface index.
#[derive(Default)]
pub(crate) struct BridgePorts(BTreeMap<u32, Result<TcLink, String>>);

impl BridgePorts {
    /// The planned ports whose bridge passes frames to netfilter.
    pub(crate) fn wanted(desired: &DataPlane) -> BTreeSet<u32> {
        let with_ports = desired.uplinks.iter().filter(|(_, uplink)| !uplink.ports.is_empty());
        let bridges = with_ports.filter(|(name, _)| calls_netfilter(name));
        bridges.flat_map(|(_, uplink)| &uplink.ports).copied().collect()
    }

    /// Detaches from all other ports.
    pub(crate) fn retain(&mut self, wanted: &BTreeSet<u32>) {
        for (ifindex, link) in self.0.extract_if(.., |index, _| !wanted.contains(index)) {
            if let Ok(Err(error)) = link.map(TcLink::detach) {
                warn!(ifindex, %error, "failed to detach from a bridge port");
            }
        }
    }

    /// An audit also retries failures, and replaces programs that another process has detached.
    pub(crate) fn attach(
        &mut self,
        context: &mut AttachContext<'_>,
        wanted: &BTreeSet<u32>,
        is_audit: bool,
    ) {
        for &ifindex in wanted {
            if !is_audit && self.0.contains_key(&ifindex) {
                continue;
            }
            let Some(name) = &interface_name(ifindex) else { continue };
            let target = Target { pins: context.pins, tag: context.tag, name, ifindex };
            if matches!(self.0.get(&ifindex), Some(Ok(link)) if link.order(&target) != Order::Detached)
            {
                continue;
            }
            // Dropping a clsact link later would remove its replacement.
            self.0.remove(&ifindex);
            let program = context.object.bridge_port().map_err(anyhow::Error::from);
            let link =
                program.and_then(|it| TcLink::attach_program(it, &target, Direction::Ingress));
            let link = link.map_err(|error| {
                format!(
                    "failed to attach to the bridge port {name}, so netfilter sees its packets \
                     before the balancer: {error:#}; bpftool net show dev {name}"
                )
            });
            self.0.insert(ifindex, link);
        }
    }

    /// Leaves the programs to the next agent.
    pub(crate) fn keep_attached(&mut self) {
        for link in std::mem::take(&mut self.0).into_values().flatten() {
            link.keep_attached();
        }
    }

    pub(crate) fn errors(&self) -> impl Iterator<Item = &String> {
        self.0.values().filter_map(|link| link.as_ref().err())
    }

    /// The ports to which this instance added a clsact qdisc.
    pub(crate) fn qdiscs(&self) -> BTreeSet<u32> {
        let added = self.0.iter().filter(|(_, link)| link.as_ref().is_ok_and(|it| it.added_qdisc));
        added.map(|(ifindex, _)| *ifindex).collect()
    }
}

pub(crate) fn is_bridge_port(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("brport").exists()
}

/// The sysctl or the bridge's own option enables it (`net/bridge/br_netfilter_hooks.c`, `br_nf_pre_routing`).
fn calls_netfilter(bridge: &str) -> bool {
    let is_on = |path: String| Some(std::fs::read_to_string(path).ok()?.trim() != "0");
    ["iptables", "ip6tables"].iter().any(|family| {
        let option = is_on(format!("/sys/class/net/{bridge}/bridge/nf_call_{family}"));
        let sysctl = is_on(format!("/proc/sys/net/bridge/bridge-nf-call-{family}"));
        option.zip(sysctl).is_some_and(|(option, sysctl)| option || sysctl)
    })
}
