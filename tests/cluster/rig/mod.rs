//! Test fixtures for kubeadm clusters on a lab bridge.

mod agent;
mod cgroups;
mod clients;
mod images;
mod kubeadm;
mod node;
mod release;
mod server;
mod site;
mod typed;
mod visits;

use std::net::Ipv4Addr;

pub(crate) use clients::Observations;
pub(crate) use server::{POD_SERVER, serve};
pub(crate) use site::{ElectionMethod, Site, VIP};

/// The nodes' default gateway, which has no upstream.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
