//! The lab tests: one suite per promise, in one program, so that the machine always has two to run.

mod balancing;
mod bgp;
mod cni;
mod config;
mod control_plane;
mod deployment;
mod dhcp;
mod egress;
mod election;
mod handover;
mod host;
mod lab;
mod lifecycle;
mod migration;
mod mirror;
mod observability;
mod routing_table;
mod services;
mod upnp;
mod wireguard;
mod without_bpf;

/// Not a test: the servers of a host, as a process of their own.
#[test]
#[ignore = "a process of another test"]
fn servers() -> anyhow::Result<()> {
    ::lab::Worker::be_servers()
}
