//! The Services that a Node's labels name.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crate::services::Name;

/// How this node serves a Service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Provided {
    /// The label's value, which cannot hold a list.
    pub address: IpAddr,
    /// This node was elected for the address, so the same label elsewhere is stale.
    pub exclusive: bool,
}

/// All Services that this agent manages; `None` for those that this node does not serve.
pub type Managed = BTreeMap<Name, Option<Provided>>;
