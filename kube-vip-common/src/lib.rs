//! Code shared by the eBPF programs and the agent: map keys and values, the flow hash and the Maglev table. It is
//! `no_std` and does not allocate.
//!
//! Addresses are in network byte order. Ports, ids and counters are in host byte order, since maps never leave a
//! host.
#![no_std]

#[cfg(test)]
extern crate std;

pub mod address;
pub mod affinity;
pub mod backend;
pub mod capture;
pub mod checksum;
pub mod client;
pub mod clock;
pub mod device;
pub mod egress;
pub mod event;
pub mod filter;
pub mod flow;
pub mod flow_cache;
pub mod fragment;
pub mod frontend;
pub mod growth;
pub mod handshake;
pub mod hash;
pub mod history;
pub mod label;
pub mod lease;
pub mod maglev;
pub mod mark;
pub mod nat;
pub mod node;
#[cfg(feature = "user")]
mod pod;
pub mod pool;
pub mod probe;
pub mod rate;
pub mod settings;
pub mod source;
pub mod stats;
pub mod stray;
pub mod table;
pub mod vip;

/// Incremented whenever a map key or value changes. It is part of the pin path, so an agent never opens incompatible
/// maps.
pub const LAYOUT_VERSION: u32 = 1;

/// Asserts at compile time that types have the size that the map ABI requires.
macro_rules! assert_size {
    ($($type:ty: $size:literal),+ $(,)?) => {
        $(const _: () = assert!(size_of::<$type>() == $size);)+
    };
}
pub(crate) use assert_size;
