//! A routing message without the link attributes that the agent does not read.
//!
//! A parsed link takes over 20 KiB, and a connection queues a whole dump or burst of events before it is consumed.
//! On a node with hundreds of Pods or macvlans, that would exceed the rest of the heap.

use rtnetlink::packet_core::{NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use rtnetlink::packet_route::RouteNetlinkMessage::{self, DelLink, NewLink};
use rtnetlink::packet_route::link::LinkAttribute;

#[derive(Clone, Debug)]
pub(super) struct Compact(pub(super) RouteNetlinkMessage);

/// Whether the agent reads this attribute of a link. All others are discarded on arrival, to save memory.
fn is_used(attribute: &LinkAttribute) -> bool {
    matches!(
        attribute,
        LinkAttribute::Address(_)
            | LinkAttribute::Controller(_)
            | LinkAttribute::Group(_)
            | LinkAttribute::IfName(_)
            | LinkAttribute::Link(_)
            | LinkAttribute::LinkInfo(_)
            | LinkAttribute::LinkNetNsId(_)
            | LinkAttribute::Mtu(_)
            | LinkAttribute::PropList(_)
            | LinkAttribute::Xdp(_)
    )
}

impl NetlinkDeserializable for Compact {
    type Error = <RouteNetlinkMessage as NetlinkDeserializable>::Error;

    /// Parses a routing message, and discards the link attributes that the agent does not read, to save memory.
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, Self::Error> {
        let mut message = RouteNetlinkMessage::deserialize(header, payload)?;
        if let NewLink(link) | DelLink(link) = &mut message {
            link.attributes.retain(is_used);
            link.attributes.shrink_to_fit();
        }
        Ok(Self(message))
    }
}

impl NetlinkSerializable for Compact {
    fn message_type(&self) -> u16 {
        self.0.message_type()
    }

    fn buffer_len(&self) -> usize {
        self.0.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        self.0.serialize(buffer);
    }
}
