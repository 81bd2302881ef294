//! Classifies a socket by network namespace, to decide whether to redirect it and which client address to assume.

use kube_vip_common::address::Address;
use kube_vip_common::hash::FlowHash;
use kube_vip_common::node::{Range4, THIS_NODE};
use kube_vip_common::settings::ALL_CLIENTS;
use kube_vip_common::source;

use super::socket::{Call, SocketAddress, initial_namespace};
use crate::family::{self, Family};
use crate::frame::address_words;
use crate::maps::{self, NODES, SETTINGS};

/// The network namespace of a socket.
#[derive(Clone, Copy)]
pub(super) enum Client {
    /// The agent's namespace.
    Host,
    /// Another namespace, normally a Pod's, identified by its cookie.
    Pod(u64),
}

impl Client {
    /// Classifies the calling socket by its network namespace. Returns `None` if sockets in that namespace are not
    /// redirected.
    #[inline(always)]
    pub(super) fn of(call: &Call) -> Option<Self> {
        let settings = SETTINGS.get(0)?;
        // Namespaces are identified by their cookies. Without a configured one, the host's is the initial namespace.
        let host_cookie = match settings.namespace {
            0 => initial_namespace(),
            cookie => cookie,
        };

        match call.namespace() {
            cookie if cookie == host_cookie => Some(Self::Host),
            cookie if settings.flags & ALL_CLIENTS != 0 => Some(Self::Pod(cookie)),
            _ => None,
        }
    }

    /// Whether this socket may connect to a frontend that allows only certain source ranges. Its source address is not
    /// known yet, so the ranges must cover the host's address or, for a Pod, the node's whole Pod CIDR.
    #[inline(always)]
    pub(super) fn is_in_source_ranges(self, frontend_id: u32, vip: SocketAddress) -> bool {
        let Some(node) = NODES.get(THIS_NODE.into()) else {
            return false;
        };

        // Find the prefix that must be covered. A netmask has as many one bits as its prefix is long.
        let is_v4 = vip.v4().is_some();
        let (first_address, prefix_length) = match (self, is_v4) {
            (Self::Host, true) => (address_words(&node.v4.octets), 32),
            (Self::Host, false) => (address_words(&node.v6.octets), 128),
            (Self::Pod(_), true) => {
                let Range4 { network, mask } = node.pods4;
                (
                    address_words(&Address::from_v4(network).octets),
                    u32::from_ne_bytes(mask).count_ones(),
                )
            }
            (Self::Pod(_), false) => {
                let [high, low] = address_words(&node.pods6.mask.octets);
                (address_words(&node.pods6.network.octets), high.count_ones() + low.count_ones())
            }
        };

        // `source::bits` converts the length to that of a key in the trie of ranges.
        maps::source_ranges_cover(frontend_id, first_address, source::bits(is_v4, prefix_length))
    }

    /// Returns the source address that the socket is assumed to use towards `vip`: this host's address of the same
    /// family. Returns `None` for a Pod, whose address is not known.
    #[inline(always)]
    pub(super) fn assumed_address(self, vip: SocketAddress) -> Option<Address> {
        let node = NODES.get(THIS_NODE.into())?;
        match self {
            Self::Host if vip.v4().is_some() => Some(node.v4),
            Self::Host => Some(node.v6),
            Self::Pod(_) => None,
        }
    }

    /// Hashes the client's identity, to select its backend under session affinity.
    ///
    /// The source address is unknown before routing. Host processes therefore use the host's first configured address,
    /// so that they get the same backend as if the VIP's owner had balanced their packets. Pods use their network
    /// namespace's cookie, which is as stable as their address.
    #[inline(always)]
    pub(super) fn hash(self, seed: u64, vip: SocketAddress) -> FlowHash {
        match self {
            Self::Pod(cookie) => FlowHash::new(seed).mix(cookie),
            Self::Host => match NODES.get(THIS_NODE.into()) {
                Some(node) if vip.v4().is_some() => {
                    family::V4::hash_client(seed, family::V4::node_address(node))
                }
                Some(node) => family::V6::hash_client(seed, family::V6::node_address(node)),
                None => FlowHash::new(seed),
            },
        }
    }
}
