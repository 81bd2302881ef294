//! A minimal netlink client for nftables and conntrack, which needs no `nft` binary.
//!
//! [`Batch`] encodes changes, and [`Filter`] commits them atomically. Constants and formats come from
//! `include/uapi/linux/netfilter/nf_tables.h`.

mod attributes;
mod batch;
mod conntrack;
pub(crate) mod expiry;
mod expression;
mod keys;
mod legacy;
mod modules;
mod nfta;
pub(crate) mod open_ports;
mod ruleset;
mod selector;
mod socket;
mod trace;

pub(crate) use batch::{Batch, Element, Family, Hook, Set, Table};
#[cfg(feature = "testing")]
pub use conntrack::conntrack;
pub(crate) use conntrack::{Connection, delete_connections};
pub(crate) use expression::{
    Comparison, ConntrackKey, Expression, Meta, NEW, Register, RejectWith, Verdict,
    match_conntrack_bits, match_meta, match_new_connection, match_protocol,
};
pub(crate) use keys::{
    add_endpoint_map, address_length, address_set, address_words, destination, encode_endpoint,
    key, load_destination_address, load_original_destination, load_source_address,
    load_source_port, match_destination_in, octets, port_set,
};
pub(crate) use legacy::{LegacyRule, LegacyTable, legacy_drops};
pub(crate) use ruleset::{BaseChain, ListedRule, ListedSet, ListedTable, TableIdentity};
#[cfg(feature = "testing")]
pub use selector::rule;
pub(crate) use selector::{ParsedRule, parse_rule};
pub(crate) use socket::{Filter, NetfilterError};
pub(crate) use trace::{TraceEvent, TraceEvents, TracedPacket};

#[cfg(test)]
mod tests;
