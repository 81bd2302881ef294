//! Load balancing: backend selection, forwarding paths and health checks.

pub(crate) mod connections;
pub(crate) mod floods;
pub(crate) mod fragments;
mod growth;
pub(crate) mod health;
pub(crate) mod http;
pub(crate) mod local_clients;
pub(crate) mod nat;
pub(crate) mod nftables;
mod other_flows;
pub(crate) mod paths;
pub(crate) mod persistence;
mod plain_hosts;
pub(crate) mod readiness;
pub(crate) mod replication;
pub(crate) mod tunnel;
