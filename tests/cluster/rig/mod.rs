//! Nodes as kubeadm wants them, on one bridge of the lab, and what is typed on them.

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

pub(crate) use clients::Seen;
pub(crate) use server::{POD_SERVER, serve};
pub(crate) use site::{Site, VIP, Way};

/// Where nodes send what is for elsewhere; nothing answers there but the machine itself.
const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
