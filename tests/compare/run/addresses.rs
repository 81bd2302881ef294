//! The names, addresses and ports of a scenario.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::names::name;
use crate::plan::sequence::{Family, PodAddress, Slot};
use crate::plan::state::{Role, Target};

pub(super) const VIPS_PER_SCENARIO: u8 = 3;

pub(super) const NODE_NETWORKS: [&str; 2] = ["10.77.1.0/24", "fd77:0:0:1::/64"];
pub(super) const POD_RANGES: [&str; 2] = ["10.244.0.0/16", "fd00:10:244::/48"];
pub(super) const SERVICE_RANGES: [&str; 2] = ["10.96.0.0/16", "fd00:10:96::/112"];

// These cover the VIPs and ports of all scenarios and rounds.
pub(super) const LINK_POOLS: [&str; 2] = ["10.77.1.20-10.77.1.99", "fd77:0:0:1::1000/120"];
pub(super) const ROUTED_POOLS: [&str; 2] = ["10.99.0.0/24", "fd99::/64"];
pub(super) const SERVICE_PORTS: &str = "1000-1799";
pub(super) const TARGET_PORTS: &str = "4000-7199";

#[derive(Clone, Copy, Debug)]
pub(super) struct Addresses {
    /// Rounds reuse addresses but not ports, so they inherit no flows.
    pub round: u16,
    pub scenario: u8,
    /// Whether the VIPs are outside the nodes' network.
    pub is_routed: bool,
}

impl Addresses {
    pub(super) fn service_name(self, role: Role) -> String {
        format!("r{}-s{}-{}", self.round, self.scenario, name(&role))
    }

    pub(super) fn vip(self, number: u8, family: Family) -> IpAddr {
        let host = 20 + VIPS_PER_SCENARIO * self.scenario + number;
        let group = 0x1000 + u16::from(host);
        match family {
            Family::V4 if self.is_routed => Ipv4Addr::new(10, 99, 0, host).into(),
            Family::V6 if self.is_routed => Ipv6Addr::new(0xfd99, 0, 0, 0, 0, 0, 0, group).into(),
            Family::V4 => Ipv4Addr::new(10, 77, 1, host).into(),
            Family::V6 => Ipv6Addr::new(0xfd77, 0, 0, 1, 0, 0, 0, group).into(),
        }
    }

    pub(super) fn pod(self, slot: Slot, family: Family) -> IpAddr {
        let node = slot.node as u8;
        if slot.address == PodAddress::Host {
            return match family {
                Family::V4 => Ipv4Addr::new(10, 77, 1, 11 + node).into(),
                Family::V6 => Ipv6Addr::new(0xfd77, 0, 0, 1, 0, 0, 0, (0x11 + node).into()).into(),
            };
        }

        let subnet = 11 + node;
        let host = 20 + 3 * self.scenario + slot.address as u8;
        match family {
            Family::V4 => Ipv4Addr::new(10, 244, subnet, host).into(),
            Family::V6 => {
                Ipv6Addr::new(0xfd00, 0x10, 0x244, subnet.into(), 0, 0, 0, host.into()).into()
            }
        }
    }

    pub(super) fn port(self, number: u16) -> u16 {
        1000 + 4 * (self.round % 200) + number
    }

    pub(super) fn target_port(self, number: u16) -> u16 {
        4000 + 4 * self.port_block() + number
    }

    /// Shared by the scenario's frontends, whose connections may meet at one Pod.
    pub(super) fn source_port(self) -> u16 {
        9000 + self.port_block()
    }

    /// In the band that the API server allocates last.
    pub(super) fn node_port(self, number: u16) -> u16 {
        30_000 + 2 * u16::from(self.scenario) + number
    }

    pub(super) fn destination(self, target: Target) -> SocketAddr {
        let vip = self.vip(target.frontend.address, target.client.family);
        SocketAddr::new(vip, self.port(target.frontend.port))
    }

    fn port_block(self) -> u16 {
        40 * (self.round % 20) + u16::from(self.scenario)
    }
}
