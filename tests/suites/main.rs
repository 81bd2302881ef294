//! Lab test suites, grouped by feature. They share one binary so that tests of different suites run in parallel.

mod balancing;
mod bgp;
mod cni;
mod coexistence;
mod config;
mod connections;
mod continuity;
mod control_plane;
mod deployment;
mod dhcp;
mod egress;
mod election;
mod firewalls;
mod guides;
mod handover;
mod haproxy;
mod host;
mod lab;
mod lifecycle;
mod migration;
mod mirror;
mod observability;
mod outage;
mod pools;
mod routing_table;
mod services;
mod snapshots;
mod upnp;
mod vrrp;
mod wireguard;
mod without_bpf;

/// Helper process that runs a host's servers.
#[test]
#[ignore = "a process of another test"]
fn servers() -> anyhow::Result<()> {
    ::lab::Worker::be_servers()
}
