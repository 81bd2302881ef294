//! A routing message without the link attributes that the agent does not read.
//!
//! A parsed link takes over 20 KiB, and a connection queues a whole dump or burst of events before it is consumed.
//! On a node with hundreds of Pods or macvlans, that would exceed the rest of the heap.
//!
//! The attributes are removed before parsing, so that one whose layout differs between kernels cannot hide its link.

use rtnetlink::packet_core::{
    DecodeError, DefaultNla, EmitWriter, Emitable, EncodeError, NetlinkDeserializable,
    NetlinkHeader, NetlinkMessagePayload, Nla as _, NlasIterator,
};
use rtnetlink::packet_route::RouteNetlinkMessage;

/// The size of `struct ifinfomsg` (include/uapi/linux/rtnetlink.h), which precedes a link's attributes.
const LINK_HEADER_LEN: usize = 16;

/// The attributes of a link that the agent reads.
const USED_ATTRIBUTES: [u16; 10] = [
    libc::IFLA_ADDRESS,
    libc::IFLA_GROUP,
    libc::IFLA_IFNAME,
    libc::IFLA_LINK,
    libc::IFLA_LINKINFO,
    libc::IFLA_LINK_NETNSID,
    libc::IFLA_MASTER,
    libc::IFLA_MTU,
    libc::IFLA_PROP_LIST,
    libc::IFLA_XDP,
];

#[derive(Clone, Debug)]
pub(super) struct Compact(pub(super) RouteNetlinkMessage);

impl NetlinkDeserializable for Compact {
    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        if matches!(header.message_type, libc::RTM_NEWLINK | libc::RTM_DELLINK) {
            let payload = without_unused_attributes(payload)?;
            return RouteNetlinkMessage::deserialize(header, &payload).map(Self);
        }
        RouteNetlinkMessage::deserialize(header, payload).map(Self)
    }
}

/// Copies the payload of a link message, with only its [`USED_ATTRIBUTES`].
fn without_unused_attributes(payload: &[u8]) -> Result<Vec<u8>, DecodeError> {
    let Some((header, attributes)) = payload.split_at_checked(LINK_HEADER_LEN) else {
        return Err(DecodeError::buffer_too_small(payload.len(), LINK_HEADER_LEN));
    };

    let mut kept = header.to_vec();
    for attribute in NlasIterator::new(attributes)? {
        if USED_ATTRIBUTES.contains(&attribute.kind_bare()) {
            let copy = DefaultNla::new(attribute.kind(), attribute.value().to_vec());
            copy.emit(&mut kept).map_err(|error| error.to_string())?;
        }
    }
    Ok(kept)
}

impl Emitable for Compact {
    fn emit_value(&self, out: &mut EmitWriter<'_>) -> Result<(), EncodeError> {
        self.0.emit_value(out)
    }
}

impl NetlinkMessagePayload for Compact {
    fn message_type(&self) -> u16 {
        self.0.message_type()
    }
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_route::link::LinkAttribute;

    use super::*;

    #[test]
    fn a_link_is_read_despite_an_unused_attribute_that_cannot_be_parsed() {
        let mut header = NetlinkHeader::default();
        header.message_type = libc::RTM_NEWLINK;
        let mut payload = vec![0; LINK_HEADER_LEN];
        DefaultNla::new(libc::IFLA_TXQLEN, vec![1]).emit(&mut payload).unwrap();
        LinkAttribute::Mtu(1500).emit(&mut payload).unwrap();
        assert!(RouteNetlinkMessage::deserialize(&header, &payload).is_err());

        let Compact(message) = Compact::deserialize(&header, &payload).unwrap();

        let RouteNetlinkMessage::NewLink(link) = message else { panic!("not a link: {message:?}") };
        assert_eq!(link.attributes, [LinkAttribute::Mtu(1500)]);
    }
}
