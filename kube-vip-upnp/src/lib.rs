//! A client for UPnP Internet Gateway Devices, versions 1 and 2: IPv4 port mappings and IPv6 pinholes.
//!
//! Gateways in secure mode forward only to the address that a request comes from, and published clients cannot choose
//! it. Any host on the link can pose as a gateway, so only URLs at the responder's own address are followed.
#![forbid(unsafe_code)]

mod description;
mod error;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod gateway;
mod http;
mod soap;
mod ssdp;
mod xml;

pub use error::Error;
pub use gateway::{Forward, Gateway, Port};
pub use ssdp::Interface;
