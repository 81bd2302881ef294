//! Recent failovers and table usage in the status.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A change of a VIP's owner that this host observed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverStatus {
    pub address: IpAddr,
    pub from: String,
    pub to: String,
    /// Seconds since the Unix epoch.
    pub time: u64,
}

/// A table that rejects new entries when it is full.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableStatus {
    /// Its key in `limits`.
    pub name: String,
    pub used: u64,
    pub capacity: u64,
}
