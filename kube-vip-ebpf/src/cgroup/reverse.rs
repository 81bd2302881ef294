//! Restores the VIP as the peer address of a redirected socket.

use kube_vip_common::client::{ClientKey, TO_VIP};

use super::Verdict;
use super::socket::{AddressFamily, Call, SocketAddress};
use crate::frame::Key as _;
use crate::maps::{self, CLIENTS_REF};

/// Replaces a backend address with its VIP. Only redirected sockets have an entry, so no namespace check is needed.
#[inline(always)]
pub(super) fn vip<N: AddressFamily>(call: &Call) -> Verdict {
    let key = key(call.cookie(), N::name(call), call.protocol() as u8, TO_VIP);
    if let Some(end) = maps::endpoint(&CLIENTS_REF, &key) {
        N::set(call, SocketAddress::new(&end.address, end.port));
    }
    Verdict::Proceed
}

#[inline(always)]
pub(super) fn key(cookie: u64, name: SocketAddress, protocol: u8, direction: u8) -> ClientKey {
    let [high, low] = name.address;
    let [a, b] = name.port.to_ne_bytes();
    let last = u64::from_ne_bytes([a, b, protocol, direction, 0, 0, 0, 0]);
    ClientKey::from_words([cookie, high, low, last])
}
