//! The lab tests: one suite per promise, in one program, so that the machine always has two to run.

mod announce;
mod api_faults;
mod attack;
mod badinput;
mod bgp;
mod changes;
mod charts;
mod churn;
mod clients;
mod clsact;
mod cni;
mod compatibility;
mod conflict;
mod connections;
mod container;
mod control_plane;
mod devices;
mod dhcp;
mod disagreement;
mod discovery;
mod documents;
mod egress;
mod etcd;
mod explain;
mod fallbacks;
mod faults;
mod fence;
mod files;
mod firewall;
mod flags;
mod handover;
mod health;
mod hooks;
mod http;
mod inspect;
mod interference;
mod kinds;
mod kubeadm;
mod lab;
mod lease;
mod leftovers;
mod manager;
mod manifests;
mod members;
mod migration;
mod mirror;
mod names;
mod nat;
mod neighbourhood;
mod nftables;
mod node;
mod node_addresses;
mod observers;
mod ownership;
mod packaging;
mod paths;
mod persistence;
mod pools;
mod quorum;
mod raft;
mod readiness;
mod replication;
mod restarts;
mod rolling;
mod routing_table;
mod service_interface;
mod services;
mod sharing;
mod silence;
mod spread;
mod surroundings;
mod systemd;
mod takeover;
mod tenants;
mod tunnel;
mod upgrade;
mod uplinks;
mod upnp;
mod watching;
mod wireguard;
mod without_bpf;

/// Not a test: the servers of a host, as a process of their own.
#[test]
#[ignore = "a process of another test"]
fn servers() -> anyhow::Result<()> {
    ::lab::Worker::be_servers()
}
