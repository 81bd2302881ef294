//! Disables the rules of a dead agent, which would otherwise block a successor for ever.
//!
//! Rules that drop or redirect begin with [`UNLESS_EXPIRED`], a lookup in a set whose elements time out. Every
//! transaction refreshes them. They outlast the agent's addresses, so no address is left without its fence.

use std::time::Duration;

use super::{Batch, Element, Expression, Meta, Register, Set, Table};

const SET: &str = "attended";

/// IPv4, ARP and IPv6: the lookup needs a key that every packet has.
const ETHERTYPES: [[u8; 2]; 3] = [[0x08, 0x00], [0x08, 0x06], [0x86, 0xdd]];

/// Ends a rule once the table has expired.
pub(crate) const UNLESS_EXPIRED: [Expression<'static>; 2] =
    [Expression::Load(Meta::Protocol, Register::One), Expression::In(Register::One, SET)];

/// Creates the set that makes a table's rules expire if the agent dies.
///
/// Rules match only while a packet's EtherType is in this set, and its elements time out unless [`refresh`] renews
/// them.
pub(crate) fn add_set(batch: &mut Batch, table: Table<'_>) {
    /// `TYPE_ETHERTYPE` of nft.
    const KIND: u32 = 10;
    batch.add_set(table, Set { name: SET, kind: KIND, length: 2, map: false, timeout: true });
}

/// Keeps the table's rules in force for `lifetime`, or for ever with `None`. A zero lifetime disables them at once.
///
/// The rules match only while a packet's EtherType is in a set, so this refills the set with elements that time out.
pub(crate) fn refresh(batch: &mut Batch, table: Table<'_>, lifetime: Option<Duration>) {
    batch.flush_set(table, SET);
    if lifetime == Some(Duration::ZERO) {
        return;
    }

    for key in &ETHERTYPES {
        batch.add_element(table, SET, Element { key, verdict: None, lifetime });
    }
}
