//! What follows the message in a `Serves` notice: the sender's VIPs, then a digest of its endpoints.

use std::collections::BTreeMap;
use std::net::IpAddr;

use tokio::sync::watch;

use crate::view::Served;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Payload {
    pub(super) served: Option<Served>,
    pub(super) endpoints: Option<u64>,
}

/// Digests of the local endpoints that each agent has written to its data plane.
#[derive(Clone, Default)]
pub(crate) struct EndpointDigests {
    pub(crate) own: watch::Sender<Option<u64>>,
    /// The last one from each peer address. It outlasts that peer's agent.
    pub(crate) peers: watch::Sender<BTreeMap<IpAddr, u64>>,
}

impl Payload {
    /// Encodes what follows the header of a message between agents: the hashes of the sender's VIPs, and then the
    /// optional digest of its endpoints. The receiver expects the digest right after the VIPs, so it is never sent
    /// without them.
    pub(super) fn encode(self) -> Vec<u8> {
        let Some(vip_hashes) = self.served else { return Vec::new() };
        let mut bytes = vip_hashes.bytes().to_vec();
        if let Some(digest) = self.endpoints {
            bytes.extend(digest.to_be_bytes());
        }
        bytes
    }

    /// Decodes what follows the header of a message between agents: the sender's VIPs, and then the digest of its
    /// endpoints. Either may be missing.
    pub(super) fn decode(bytes: &[u8]) -> Self {
        let Some((served, rest)) = bytes.split_first_chunk() else { return Self::default() };
        Self {
            served: Some(Served::read(served)),
            endpoints: rest.first_chunk().copied().map(u64::from_be_bytes),
        }
    }
}

impl EndpointDigests {
    /// Publishes the digest of this host's endpoints, if it has changed.
    pub(crate) fn set_own_digest(&self, digest: Option<u64>) {
        self.own.send_if_modified(|own| std::mem::replace(own, digest) != digest);
    }

    /// Stores the digest of the endpoints of the peer at `address`. `None` removes it.
    pub(super) fn set_peer_digest(&self, address: IpAddr, digest: Option<u64>) {
        self.peers.send_modify(|peers| {
            match digest {
                Some(digest) => peers.insert(address, digest),
                None => peers.remove(&address),
            };
        });
    }
}

#[cfg(test)]
mod tests {
    use super::{Payload, Served};

    #[test]
    fn the_digest_extends_the_released_payload() {
        let served = Served::new([[10, 0, 0, 1].into()].into_iter());
        let released = served.unwrap().bytes();
        assert_eq!(Payload::decode(&released), Payload { served, endpoints: None });

        let payload = Payload { served, endpoints: Some(7) };
        assert!(payload.encode().starts_with(&released));
        assert_eq!(Payload::decode(&payload.encode()), payload);
    }
}
