//! The eBPF programs of kube-vip: [`ingress`] at XDP or [`tc`], [`egress`] at TC, and [`cgroup`] for local sockets.
//!
//! Each stage is a file and can be read alone. Packet bytes are reached through [`frame`], maps
//! through [`maps`]; most `unsafe` code is in those two and in [`hook`].
#![no_std]
#![expect(
    clippy::needless_pass_by_value,
    reason = "a stage that is a function of its own takes the context in a register, see Packet::reborrow"
)]

mod abandoned;
pub mod bridge_port;
mod budget;
pub mod cgroup;
pub mod count;
mod device;
pub mod direct_flows;
pub mod egress;
mod ethertype;
pub mod event;
pub mod family;
mod flow_cache;
pub mod frame;
mod handshake;
pub mod helpers;
pub mod hook;
pub mod ingress;
pub mod log;
mod loopback;
pub mod maps;
pub mod next;
pub mod ownership;
pub mod packet;
mod plain;
pub mod record;
pub mod refusal;
mod relay_cache;
mod side_device;
pub mod tc;
mod virtual_mac;

/// Unreachable: the verifier rejects any program that can reach this loop.
#[cfg(not(test))]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
