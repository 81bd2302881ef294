//! Reports the state, problems and counters of the data plane.

use kube_vip_common::stats::Reason;

use super::Driver;
use crate::drivers::dataplane::ebpf::attach::{Attachment, Egress, Ingress, Role, Target};
use crate::drivers::dataplane::ebpf::cgroup::Sockets;
use crate::drivers::dataplane::ebpf::counters;
use crate::drivers::dataplane::ebpf::kernel::Kernel;
use crate::drivers::dataplane::fence_kind::FenceMechanism;
use crate::drivers::dataplane::nftables::FenceHook;
use crate::status::condition::{Code, Condition, HOST};

/// The load balancer implementation in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Balancer {
    /// eBPF programs.
    Programs,
    /// nftables NAT rules.
    Rules,
    /// No load balancing, for the given reason.
    Nobody(String),
}

impl Driver {
    /// Returns a status condition if the nftables rules that pass packets to this node's Pods could not be written.
    pub(crate) fn delivery_condition(&self) -> Option<Condition> {
        let error = self.kernel.as_ref()?.map_sync.delivery_error()?;
        let message = format!(
            "failed to write the rules for delivery through netfilter, so kube-proxy translates for \
             this node's Pods: {error}; load nft_nat, nft_chain_nat and nft_ct, or set vip_datapath=fast"
        );
        Some(Code::DeliveryRulesFailed.about(HOST, message))
    }

    /// Whether eBPF programs run, and can outlive this process.
    pub(crate) fn is_pinned(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| kernel.pins.is_some())
    }

    /// Whether the eBPF data plane started empty, without a previous agent's state.
    pub fn started_empty(&self) -> bool {
        self.kernel.as_ref().is_some_and(|kernel| kernel.started_empty)
    }

    /// The interfaces and how the programs are attached to them.
    pub fn attachments(&self) -> impl Iterator<Item = (&String, &Attachment)> {
        self.interfaces.iter()
    }

    /// Checks with the kernel that the eBPF programs are still attached to all uplinks. Returns a message about the
    /// first missing or detached one.
    pub fn trouble(&self) -> Option<String> {
        let Kernel { pins, tag, .. } = self.kernel.as_ref()?;

        // Interfaces that only send replies are not checked. They may never carry a reply, and a restart would not help
        // them.
        let uplinks = self.attachments().filter(|(_, attachment)| attachment.role == Role::Uplink);
        for (name, attachment) in uplinks {
            let ifindex = attachment.uplink.index;
            let target = Target { pins: pins.as_ref(), tag: *tag, name, ifindex };
            if let Some(program) = attachment.detached_program(&target) {
                return Some(format!("{name}: another process has detached the {program}"));
            }
            let has_all_programs = attachment.is_whole();
            if !has_all_programs {
                let reason = attachment.reason.as_deref().unwrap_or("programs are missing");
                return Some(format!("{name}: {reason}"));
            }
        }
        None
    }

    /// Returns a status condition for each problem of the eBPF programs and maps. Queries the kernel.
    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        if let Some(message) = self.trouble() {
            conditions.push(Code::DataPlaneBroken.about(HOST, message));
        }
        for error in self.interfaces.bridge_ports.errors() {
            conditions.push(Code::BridgePortUnprotected.about(HOST, error));
        }

        let Some(kernel) = &self.kernel else { return conditions };
        if let Some(message) = kernel.map_sync.capacity_warning() {
            conditions.push(Code::TableNearlyFull.about(HOST, message));
        }
        if let Some(message) = kernel.object.maps.flow_tables.eviction_warning() {
            conditions.push(Code::FlowsEvicted.about(HOST, message));
        }
        conditions
    }

    /// Returns the mechanism that stops this host from claiming a VIP on `interface` once its lease has expired.
    pub fn strength(&self, interface: &str) -> FenceMechanism {
        if let Some(nft) = &self.nft {
            return match nft.fence_hook() {
                Some(_) => FenceMechanism::Rules,
                // Without the rules, only the limited lifetime of the address ends the claim.
                None => FenceMechanism::Lifetime,
            };
        }

        let has_egress_program = self
            .attachments()
            .any(|(name, attachment)| name == interface && attachment.egress != Egress::None);
        if has_egress_program { FenceMechanism::Programs } else { FenceMechanism::None }
    }

    /// Whether the nftables fallback is in use.
    pub fn has_rules(&self) -> bool {
        self.nft.is_some()
    }

    /// Returns what balances the load on this host (eBPF programs or nftables rules), or the reason why nothing does.
    pub fn balancer(&self) -> Balancer {
        if let Some(nft) = &self.nft {
            return match nft.balancer_error() {
                None => Balancer::Rules,
                Some(reason) => Balancer::Nobody(reason.to_owned()),
            };
        }

        if self.attachments().any(|(_, attachment)| attachment.ingress != Ingress::None) {
            Balancer::Programs
        } else {
            Balancer::Nobody("no eBPF program balances here".to_owned())
        }
    }

    /// Why the nftables fence is incomplete or missing, if it is.
    pub fn nftables_error(&self) -> Option<&str> {
        let nft = self.nft.as_ref()?;
        match nft.fence_hook() {
            Some(FenceHook::Egress) => None,
            Some(FenceHook::Output) => {
                Some("this kernel has no nftables egress hook, so packet sockets are not fenced")
            }
            None => nft.fence_error(),
        }
    }

    /// The cgroup programs that balance connections from local processes.
    pub fn sockets(&self) -> &Sockets {
        &self.sockets
    }

    /// The used entries and the limit of each table.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (&'static str, (u64, u64))> {
        self.kernel.iter().flat_map(|kernel| {
            kernel.map_sync.usage().into_iter().chain(kernel.object.maps.flow_tables.usage())
        })
    }

    /// The number of established flows that were lost for lack of room.
    pub(crate) fn evicted_flows(&self) -> u64 {
        self.kernel.as_ref().map_or(0, |kernel| kernel.object.maps.flow_tables.evicted())
    }

    /// The non-zero packet counters, by reason.
    pub fn reasons(&self) -> Vec<(Reason, u64)> {
        let Some(kernel) = &self.kernel else { return Vec::new() };
        counters::reasons(&kernel.object.maps)
    }
}
