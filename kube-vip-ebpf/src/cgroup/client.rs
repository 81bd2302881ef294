//! Classifies a socket by network namespace, to decide whether to redirect it and which client address to assume.

use kube_vip_common::address::Address;
use kube_vip_common::hash::FlowHash;
use kube_vip_common::node::{Range4, THIS_NODE};
use kube_vip_common::settings::ALL_CLIENTS;
use kube_vip_common::source;

use super::socket::{Call, SocketAddress, initial_namespace};
use crate::family::{self, Family};
use crate::frame::numbers;
use crate::maps::{self, NODES, SETTINGS};

/// The network namespace of a socket.
#[derive(Clone, Copy)]
pub(super) enum Client {
    /// The agent's namespace.
    Host,
    /// Another namespace, identified by its cookie.
    Namespace(u64),
}

impl Client {
    /// `None` if sockets in the caller's namespace are not redirected.
    #[inline(always)]
    pub(super) fn of(call: &Call) -> Option<Self> {
        let settings = SETTINGS.get(0)?;
        let host = match settings.namespace {
            0 => initial_namespace(),
            number => number,
        };
        match call.namespace() {
            number if number == host => Some(Self::Host),
            number if settings.flags & ALL_CLIENTS != 0 => Some(Self::Namespace(number)),
            _ => None,
        }
    }

    /// Whether a restricted frontend's source ranges cover the host's address or, for a Pod, the node's whole Pod
    /// CIDR.
    #[inline(always)]
    pub(super) fn may_use(self, frontend: u32, vip: SocketAddress) -> bool {
        let Some(node) = NODES.get(THIS_NODE.into()) else {
            return false;
        };
        let is_v4 = vip.v4().is_some();
        let (first_address, prefix_length) = match (self, is_v4) {
            (Self::Host, true) => (numbers(&node.v4.octets), 32),
            (Self::Host, false) => (numbers(&node.v6.octets), 128),
            (Self::Namespace(_), true) => {
                let Range4 { network, mask } = node.pods4;
                (numbers(&Address::from_v4(network).octets), u32::from_ne_bytes(mask).count_ones())
            }
            (Self::Namespace(_), false) => {
                let [high, low] = numbers(&node.pods6.mask.octets);
                (numbers(&node.pods6.network.octets), high.count_ones() + low.count_ones())
            }
        };
        maps::may_use(frontend, first_address, source::bits(is_v4, prefix_length))
    }

    /// The socket's assumed source address (see [`hash`](Self::hash)); `None` for a Pod.
    #[inline(always)]
    pub(super) fn address(self, vip: SocketAddress) -> Option<Address> {
        let node = NODES.get(THIS_NODE.into())?;
        match self {
            Self::Host if vip.v4().is_some() => Some(node.v4),
            Self::Host => Some(node.v6),
            Self::Namespace(_) => None,
        }
    }

    /// The hash for session affinity. The source address is unknown before routing, so host processes use the host's
    /// first configured address; the owner would select the same backend for their unredirected packets. Pods use the
    /// namespace cookie, which is as stable as their address.
    #[inline(always)]
    pub(super) fn hash(self, seed: u64, vip: SocketAddress) -> FlowHash {
        match self {
            Self::Namespace(number) => FlowHash::new(seed).mix(number),
            Self::Host => match NODES.get(THIS_NODE.into()) {
                Some(node) if vip.v4().is_some() => {
                    family::V4::hash_client(seed, family::V4::of_node(node))
                }
                Some(node) => family::V6::hash_client(seed, family::V6::of_node(node)),
                None => FlowHash::new(seed),
            },
        }
    }
}
