//! Accessors that IPv4 and IPv6 table entries have in common.

use kube_vip_common::flow::{ANSWERED, Endpoint4, Endpoint6};
use kube_vip_common::nat::{Nat4, Nat6, REPLY};

use super::{Ipv6Address, Link, NatState, Ports, encode_sequence};
use crate::frame::Key as _;

/// Common accessors for IPv4 and IPv6 flow records.
pub trait Record: Copy {
    /// Copies the record in aligned words.
    #[must_use]
    fn copy(&self) -> Self;
    /// The backend's index into `BACKENDS`.
    fn backend_id(&self) -> u32;
    /// Client port to rewrite to, host order, or 0 to keep it. A flow record has the substitute port, and a reply
    /// record the original one.
    fn translated_client_port(&self) -> u16;
    /// The acknowledgement expected from the client, encoded by [`encode_sequence`]; 0 until the backend has replied.
    fn expected_ack(&self) -> u64;
    /// A time in `CLOCK` seconds. In the half-open record of a TCP or SCTP reply, it is the expected acknowledgement
    /// number instead.
    fn timestamp(&self) -> u32;
    /// Flags such as [`DIRECT`](kube_vip_common::flow::DIRECT).
    fn flags(&self) -> u16;
    /// Like [`Self::flags`], for writing.
    fn flags_mut(&mut self) -> &mut u16;
    /// Like [`Self::translated_client_port`], for writing.
    fn translated_client_port_mut(&mut self) -> &mut u16;
    /// Like [`Self::timestamp`], for writing.
    fn timestamp_mut(&mut self) -> &mut u32;
}

macro_rules! record {
    ($($endpoint:ty),+) => {
        $(impl Record for $endpoint {
            #[inline(always)]
            fn copy(&self) -> Self {
                self.copy_by_words()
            }

            #[inline(always)]
            fn backend_id(&self) -> u32 {
                self.backend
            }

            /// Returns the client port that this record rewrites packets to, or 0 if it leaves that port unchanged.
            #[inline(always)]
            fn translated_client_port(&self) -> u16 {
                self.client_port
            }

            /// Returns the ACK number that completes the handshake, encoded so that it is never 0. Returns 0 until the
            /// backend has answered. A half-open reply record keeps this number in place of its timestamp, `stamp`.
            #[inline(always)]
            fn expected_ack(&self) -> u64 {
                if self.flags & ANSWERED != 0 { encode_sequence(self.stamp) } else { 0 }
            }

            #[inline(always)]
            fn timestamp(&self) -> u32 {
                self.stamp
            }

            #[inline(always)]
            fn flags(&self) -> u16 {
                self.flags
            }

            #[inline(always)]
            fn flags_mut(&mut self) -> &mut u16 {
                &mut self.flags
            }

            /// Borrows the client port that this record rewrites packets to; 0 leaves that port unchanged.
            #[inline(always)]
            fn translated_client_port_mut(&mut self) -> &mut u16 {
                &mut self.client_port
            }

            #[inline(always)]
            fn timestamp_mut(&mut self) -> &mut u32 {
                &mut self.stamp
            }
        })+
    };
}

record!(Endpoint4, Endpoint6);

/// Common accessors for IPv4 and IPv6 NAT entries. They are read in place, since a copy would take a third of the
/// stack.
pub trait NatEntry {
    /// Bytes of an address.
    type Bytes;
    /// Source to rewrite to.
    fn source(&self) -> Self::Bytes;
    /// Destination to rewrite to.
    fn destination(&self) -> Self::Bytes;
    /// Ports to rewrite to, combined with the packet's `protocol`.
    fn ports(&self, protocol: u8) -> Ports;
    /// Index into `BACKENDS`.
    fn backend(&self) -> u32;
    /// Whether this is the reply direction.
    fn is_reply(&self) -> bool;
    fn link(&self) -> Link;
    fn tracking(&self) -> NatState;
}

macro_rules! nat_entry {
    ($($nat:ty: $bytes:ty = $from_octets:expr;)+) => {
        $(impl NatEntry for $nat {
            type Bytes = $bytes;

            #[inline(always)]
            fn source(&self) -> $bytes {
                $from_octets(&self.source)
            }

            #[inline(always)]
            fn destination(&self) -> $bytes {
                $from_octets(&self.destination)
            }

            #[inline(always)]
            fn ports(&self, protocol: u8) -> Ports {
                Ports { source: self.source_port, destination: self.destination_port, protocol }
            }

            #[inline(always)]
            fn backend(&self) -> u32 {
                self.backend
            }

            #[inline(always)]
            fn is_reply(&self) -> bool {
                self.flags & REPLY != 0
            }

            #[inline(always)]
            fn link(&self) -> Link {
                Link { ifindex: self.ifindex, addresses: self.link }
            }

            #[inline(always)]
            fn tracking(&self) -> NatState {
                NatState { state: self.state, seen: self.seen }
            }
        })+
    };
}

nat_entry! {
    Nat4: [u8; 4] = |bytes: &[u8; 4]| *bytes;
    Nat6: Ipv6Address = Ipv6Address::from_octets;
}
