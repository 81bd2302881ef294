//! Restores the VIP as the peer address of a redirected socket.

use kube_vip_common::client::{ClientKey, TO_VIP};

use super::Verdict;
use super::socket::{AddressFamily, Call, SocketAddress};
use crate::frame::Key as _;
use crate::maps::{self, CLIENTS_REF};

/// Replaces the backend address in the result of `recvmsg` or `getpeername` with the VIP that the application has used.
/// Sockets that were never redirected have no record, and stay unchanged.
#[inline(always)]
pub(super) fn restore_vip<N: AddressFamily>(call: &Call) -> Verdict {
    // The map of redirected sockets has entries for both directions. `TO_VIP` selects the one from backend to VIP.
    let key = client_key(call.cookie(), N::address(call), call.protocol() as u8, TO_VIP);
    if let Some(record) = maps::get_copy(&CLIENTS_REF, &key) {
        N::set_address(call, SocketAddress::new(&record.address, record.port));
    }
    Verdict::Proceed
}

/// Builds the `CLIENTS` key for a socket's `cookie` and a remote address. `direction` says whether the entry leads to
/// the backend or back to the VIP.
#[inline(always)]
pub(super) fn client_key(
    cookie: u64,
    remote: SocketAddress,
    protocol: u8,
    direction: u8,
) -> ClientKey {
    let [high, low] = remote.address;
    let [port0, port1] = remote.port.to_ne_bytes();
    let last_word = u64::from_ne_bytes([port0, port1, protocol, direction, 0, 0, 0, 0]);
    ClientKey::from_words([cookie, high, low, last_word])
}
