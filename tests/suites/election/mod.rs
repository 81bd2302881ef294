//! Ownership of VIPs: elections, the fence and conflict detection.

pub(crate) mod announce;
pub(crate) mod api_faults;
pub(crate) mod conflict;
pub(crate) mod etcd;
pub(crate) mod fence;
pub(crate) mod lease;
pub(crate) mod members;
mod mixed;
pub(crate) mod ownership;
pub(crate) mod quorum;
pub(crate) mod silent_server;
mod witness;
