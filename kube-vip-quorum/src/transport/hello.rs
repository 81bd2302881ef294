//! The handshake's `Hello` message and the compatibility check between peers.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::NodeId;

/// Supported protocol versions.
pub const VERSIONS: Versions = Versions { oldest: 1, newest: 1 };

/// An inclusive range of protocol versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versions {
    pub oldest: u16,
    pub newest: u16,
}

impl Versions {
    /// The newest version in both ranges.
    pub fn common(self, other: Self) -> Option<u16> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest && newest >= other.oldest).then_some(newest)
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { oldest, newest } = self;
        if oldest == newest { write!(f, "{newest}") } else { write!(f, "{oldest} to {newest}") }
    }
}

/// Cluster identifier, chosen at random during bootstrap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A host's identity and parameters, sent in the handshake. Unknown fields are ignored for forward compatibility.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub versions: Versions,
    /// `None` until the host has joined a cluster.
    pub cluster: Option<ClusterId>,
    pub node: NodeId,
    /// Host ID from the configuration.
    pub name: String,
    /// Lease duration in nanoseconds, which must match on both hosts.
    pub lease: u64,
}

/// An incompatibility between two hosts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    #[error(
        "{name} speaks version {theirs} of the protocol, but this host speaks {ours}; run \
         compatible kube-vip releases on both"
    )]
    Versions { name: String, theirs: Versions, ours: Versions },
    #[error(
        "{name} belongs to cluster {theirs}, this host to {ours}; empty the state directory \
         of the host that should join the other cluster"
    )]
    Cluster { name: String, theirs: ClusterId, ours: ClusterId },
    /// The lease durations differ, so a voter could vote before a grant has expired.
    #[error(
        "{name} has a lease of {theirs:?}, but this host has {ours:?}; set the same `lease` \
         on all hosts"
    )]
    Lease { name: String, theirs: Duration, ours: Duration },
    #[error("duplicate host id {name}; give each host its own id")]
    Name { name: String },
    #[error(
        "{name} has the same node ID {node:x} as this host, so a state directory was copied; \
         empty it on one of the two hosts"
    )]
    Node { name: String, node: NodeId },
    #[error("invalid handshake message from peer: {0}")]
    Unreadable(String),
}

impl Hello {
    /// Checks that the two hosts that meet in a handshake are compatible, and returns the protocol version to use.
    pub fn meet(&self, other: &Self) -> Result<u16, HelloError> {
        let name = || other.name.clone();
        let has_duplicate_node_id = self.node == other.node && self.name != other.name;
        if has_duplicate_node_id {
            return Err(HelloError::Node { name: name(), node: self.node });
        }
        let has_duplicate_name = self.node != other.node && self.name == other.name;
        if has_duplicate_name {
            return Err(HelloError::Name { name: name() });
        }
        if let (Some(ours), Some(theirs)) = (self.cluster, other.cluster)
            && ours != theirs
        {
            return Err(HelloError::Cluster { name: name(), theirs, ours });
        }

        let Some(version) = self.versions.common(other.versions) else {
            return Err(HelloError::Versions {
                name: name(),
                theirs: other.versions,
                ours: self.versions,
            });
        };
        // These are the lease durations, in nanoseconds.
        if self.lease != other.lease {
            let ours = Duration::from_nanos(self.lease);
            let theirs = Duration::from_nanos(other.lease);
            return Err(HelloError::Lease { name: name(), theirs, ours });
        }
        Ok(version)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("`Hello` serializes to JSON")
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HelloError> {
        serde_json::from_slice(bytes).map_err(|error| HelloError::Unreadable(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(node: NodeId, name: &str, cluster: Option<u64>, versions: (u16, u16)) -> Hello {
        Hello {
            versions: Versions { oldest: versions.0, newest: versions.1 },
            cluster: cluster.map(ClusterId),
            node,
            name: name.to_owned(),
            lease: 5,
        }
    }

    #[test]
    fn hosts_agree_on_the_newest_common_version() {
        let ours = hello(1, "n1", Some(7), (2, 4));
        for (theirs, version) in [((1, 2), 2), ((2, 4), 4), ((3, 3), 3), ((4, 9), 4)] {
            for cluster in [None, Some(7)] {
                let other = hello(2, "n2", cluster, theirs);
                assert_eq!((ours.meet(&other), other.meet(&ours)), (Ok(version), Ok(version)));
            }
        }
    }

    #[test]
    fn incompatible_hosts_name_the_cause() {
        let ours = hello(1, "n1", Some(7), (2, 4));
        let slow = Hello { lease: 1_000_000, ..hello(2, "n2", Some(7), (2, 4)) };
        let cases = [
            (slow, "n2 has a lease of 1ms, but this host has 5ns; set the same"),
            (hello(2, "n2", Some(7), (5, 9)), "n2 speaks version 5 to 9 of the protocol"),
            (hello(2, "n2", Some(7), (1, 1)), "n2 speaks version 1 of the protocol"),
            (hello(2, "n2", Some(8), (2, 4)), "n2 belongs to cluster 0000000000000008, this"),
            (hello(2, "n1", Some(7), (2, 4)), "duplicate host id n1"),
            (hello(1, "n2", Some(7), (2, 4)), "n2 has the same node ID 1 as this host"),
        ];
        for (other, begins) in cases {
            let error = ours.meet(&other).unwrap_err().to_string();
            assert!(error.starts_with(begins), "{error}");
            assert!(other.meet(&ours).is_err());
        }
    }

    #[test]
    fn later_fields_are_ignored() {
        let text = r#"{"versions":{"oldest":1,"newest":9,"odd":1},"cluster":null,"node":3,
                       "name":"n3","lease":5,"colour":"blue"}"#;
        assert_eq!(Hello::decode(text.as_bytes()), Ok(hello(3, "n3", None, (1, 9))));
        assert!(matches!(Hello::decode(b"{}"), Err(HelloError::Unreadable(_))));
        let hello = hello(3, "n3", Some(u64::MAX), (1, 9));
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
}
