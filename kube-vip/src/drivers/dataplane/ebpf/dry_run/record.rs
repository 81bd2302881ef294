//! Decodes the values of the flow and NAT maps.

use std::net::SocketAddr;

use kube_vip_common::flow::{Endpoint4, Endpoint6, is_over};
use kube_vip_common::nat::has_ended;

use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::records::ip_version::{Direction, V4, V6, Version as _};
use crate::drivers::dataplane::ebpf::sys;

/// A flow's endpoints after rewriting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) server: SocketAddr,
    /// The client address that the backend sees.
    pub(super) client: SocketAddr,
    /// The connection has ended.
    pub(super) has_ended: bool,
}

impl Record {
    /// Decodes the raw `value` that the eBPF map named `map` holds for `flow`, which goes either to a local backend or
    /// through NAT. Returns `None` for maps whose values name no backend.
    pub(super) fn read(flow: &Flow, map: &str, value: &[u8]) -> Option<Self> {
        match map {
            "FLOWS4" | "HALF4" => {
                let endpoint: Endpoint4 = sys::read(value)?;
                let server = SocketAddr::from((endpoint.address, endpoint.port));
                Some(Self::delivered(flow, server, endpoint.client_port, endpoint.flags))
            }
            "FLOWS6" | "HALF6" => {
                let endpoint: Endpoint6 = sys::read(value)?;
                let server = SocketAddr::from((endpoint.address, endpoint.port));
                Some(Self::delivered(flow, server, endpoint.client_port, endpoint.flags))
            }
            "NAT4" => Some(Self::from_nat_entry(&V4::direction(&sys::read(value)?))),
            "NAT6" => Some(Self::from_nat_entry(&V6::direction(&sys::read(value)?))),
            _ => None,
        }
    }

    /// Builds the record of a flow to the local backend `server`. `client_port` is the source port that the backend
    /// sees, or 0 if that is the client's own.
    fn delivered(flow: &Flow, server: SocketAddr, client_port: u16, flags: u16) -> Self {
        let client_port = if client_port == 0 { flow.client.port() } else { client_port };
        let client = SocketAddr::new(flow.client.ip(), client_port);
        Self { server, client, has_ended: is_over(flags) }
    }

    /// Builds the record of a NAT flow from its entry for the client's packets. That holds their addresses after NAT.
    fn from_nat_entry(client_to_backend: &Direction) -> Self {
        Self {
            server: client_to_backend.destination,
            client: client_to_backend.source,
            has_ended: has_ended(client_to_backend.state),
        }
    }
}
