//! The lab: a network of simulated hosts on one machine, with fault injection.
//!
//! Each host has its own network, mount, UTS and cgroup namespaces, kept alive by a holder process. The bridges are
//! in a separate namespace, so the machine's network is untouched and concurrent labs are isolated. A reaper process
//! cleans up if the test dies.
//!
//! ```no_run
//! # fn main() -> anyhow::Result<()> {
//! use lab::{Burst, Cluster, VIPS, web};
//!
//! // Nodes n1, n2, n3 with agents and backends, and a client c1.
//! Cluster::run(3, web, |cluster| {
//!     cluster.lab.partition(&["n2"], &["n1", "n3"])?;
//!     cluster.lab.heal()?;
//!     let report = cluster.client.connect(Burst::new((VIPS[0], 80), 1000))?;
//!     report.expect_even(&["n1", "n2", "n3"], 0.2)
//! })
//! # }
//! ```

mod admin;
mod agent;
mod agents;
mod api_client;
mod api_proxy;
mod apiserver;
mod arrivals;
mod background;
mod brief;
mod build;
mod capture;
mod cgroup;
mod claims;
mod client;
pub mod clients;
mod cluster;
mod config;
mod connection;
mod container;
mod contender;
mod content;
mod control_plane;
mod controllers;
mod credentials;
mod doc_commands;
mod egress;
mod election;
mod etcd;
mod fault;
mod firewall_tools;
mod flood;
mod foreign;
mod frame;
mod gateway;
mod host;
mod http_backend;
mod https;
mod hypervisor;
mod inspect;
mod intervals;
mod ipv6;
mod keepalived;
mod kubelet;
mod kubernetes;
mod links;
pub mod machine;
mod metallb;
mod names;
mod net;
mod observer;
mod outage;
mod overlap;
mod owner_poll;
mod page;
mod pods;
mod process;
mod profile;
mod random;
mod reaper;
mod refusal;
mod relay;
pub mod release;
mod report;
mod routed;
mod router;
mod rulesets;
mod server;
mod services;
mod stream;
mod sweep;
mod sys;
mod topology;
mod udp_ports;
pub mod uname;
pub mod verifier;
mod wait;
mod web;
mod wireguard;
mod worker;

pub use admin::Admin;
pub use agent::{Agent, Launch, TIMEOUT, other_program, program};
pub use agents::{Agents, Setup};
pub use api_client::{LongWatch, Visit, Visits};
pub use api_proxy::{ApiProxy, ApiProxyMode};
pub use apiserver::{ApiServer, kubernetes_program};
pub use arrivals::{ArrivalCounts, Arrivals};
pub use brief::{brief_or, is_brief};
pub use build::{Lab, SIDE_VIP, VIPS};
pub use capture::{Capture, Captured};
pub use claims::{Claim, ClaimLog};
pub use client::{Burst, Client};
pub use cluster::{BACKEND_PORT, Cluster, web};
pub use config::{Balancer, Config, Peer, Transport, backends};
pub use connection::{Attempt, BackendReply, Connection, ask_by_datagram};
pub use container::Container;
pub use contender::{ClientGo, Contender, ElectionSettings};
pub use control_plane::{ControlPlane, kubectl};
pub use controllers::{
    controllers, endpoints_controller, garbage_collector, kube_proxy, kube_proxy_with,
};
pub use credentials::{Credentials, User};
pub use doc_commands::{GuideStep, Reader, commands, steps};
pub use election::{SECRET, STATE_DIR, by_quorum, electing, electing_in, electing_over};
pub use etcd::Etcd;
pub use firewall_tools::FirewallTools;
pub use flood::Flood;
pub use foreign::{Foreign, experiment};
pub use frame::{
    FramePayload, Mac, Seen, advertisement, arp_reply, arp_request, router_advertisement,
    solicitation,
};
pub use gateway::Daemon;
pub use host::Host;
pub use http_backend::Site;
pub use hypervisor::Hypervisor;
pub use inspect::{Counters, Entry, Snapshot};
pub use intervals::{Interval, Intervals, expect_one_owner};
pub use keepalived::Keepalived;
pub use kubelet::container;
pub use kubernetes::{Kubernetes, LEASE, managing};
pub use links::Stacked;
pub use metallb::{MetalLb, Speakers};
pub use net::NetRuntime;
pub use observer::{ProbeResult, WINDOW, Watch, owner, responders, who_has};
pub use overlap::two_owners;
pub use owner_poll::{OwnerPoller, OwnerProbe, expect_one_answer, outage};
pub use pods::Pod;
pub use process::Process;
pub use profile::{go_account, has_bpf, without_bpf};
pub use random::SeededRng;
pub use refusal::Refusal;
pub use relay::Relay;
pub use report::{Failure, Progress, Report};
pub use routed::{
    BY_BGP, Disturbance, ROUTED_VIPS, Routed, Survival, bird_for_nodes, frr_for_nodes,
};
pub use router::Router;
pub use rulesets::Rulesets;
pub use server::Server;
pub use services::{Case, Services};
pub use stream::{Stream, StreamStats};
pub use sweep::{Sweep, first_answers, sweep};
pub use topology::Topology;
pub use wait::eventually;
pub use web::{Authority, Web};
pub use wireguard::Hub;
pub use worker::Worker;
