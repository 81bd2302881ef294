//! Decodes the values of the flow and NAT maps.

use std::net::{IpAddr, SocketAddr};

use kube_vip_common::flow::{Endpoint4, Endpoint6, is_over};
use kube_vip_common::nat::{Nat4, Nat6, has_ended};

use crate::drivers::dataplane::ebpf::records::Flow;
use crate::drivers::dataplane::ebpf::sys;

/// A flow's endpoints after rewriting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) server: SocketAddr,
    /// The client address that the backend sees.
    pub(super) client: SocketAddr,
    /// The connection has ended.
    pub(super) over: bool,
}

impl Record {
    /// Decodes the value that `map` holds for `flow`; `None` for maps that name no backend.
    pub(super) fn read(flow: &Flow, map: &str, value: &[u8]) -> Option<Self> {
        let delivered = |ip: IpAddr, port, client_port, flags| {
            let client_port = if client_port == 0 { flow.client.port() } else { client_port };
            let client = SocketAddr::new(flow.client.ip(), client_port);
            Self { server: SocketAddr::new(ip, port), client, over: is_over(flags) }
        };
        let translated = |server: (IpAddr, u16), client: (IpAddr, u16), state| Self {
            server: server.into(),
            client: client.into(),
            over: has_ended(state),
        };
        Some(match map {
            "FLOWS4" | "HALF4" => {
                let to: Endpoint4 = sys::read(value)?;
                delivered(to.address.into(), to.port, to.client_port, to.flags)
            }
            "FLOWS6" | "HALF6" => {
                let to: Endpoint6 = sys::read(value)?;
                delivered(to.address.into(), to.port, to.client_port, to.flags)
            }
            "NAT4" => {
                let to: Nat4 = sys::read(value)?;
                let server = (to.destination.into(), to.destination_port);
                translated(server, (to.source.into(), to.source_port), to.state)
            }
            "NAT6" => {
                let to: Nat6 = sys::read(value)?;
                let server = (to.destination.into(), to.destination_port);
                translated(server, (to.source.into(), to.source_port), to.state)
            }
            _ => return None,
        })
    }
}
