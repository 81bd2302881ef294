//! A DHCP client for one address, without I/O or a clock.
//!
//! DHCPv4 (RFC 2131) and DHCPv6 (RFC 8415) have the same exchanges, so one state machine, [`Client`], serves both. It
//! can resume a [`Lease`] that another host obtained.
#![forbid(unsafe_code)]

mod client;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod lease;
mod message;
mod v4;
mod v6;

pub use client::{Client, Error, Options, Transmit};
pub use kube_vip_types::dhcp::Identity;
pub use lease::{Lease, Server};
pub use message::{Datagram, Offer, Reply, Request, transaction_id};
pub use v6::link_local;
