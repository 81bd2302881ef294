//! Rules for the kernel's packet filter (`nf_tables`), by netlink and with no program's help.
//!
//! [`Batch`] writes down what is to change, [`Filter`] has the kernel take it up as a whole or not at
//! all. Numbers and forms are those of `include/uapi/linux/netfilter/nf_tables.h`; only what is used
//! is here.

mod attributes;
mod batch;
mod conntrack;
mod destinations;
mod expression;
mod keys;
mod ruleset;
mod socket;

pub(crate) use batch::{Batch, Element, Family, Hook, Set, Table};
#[cfg(feature = "testing")]
pub use conntrack::conntrack;
pub(crate) use conntrack::{Connection, forget};
#[cfg(feature = "testing")]
pub use destinations::rule;
pub(crate) use destinations::{Action, Destinations};
pub(crate) use expression::{
    Comparison, Expression, Meta, NEW, Refusal, Register, Tracked, Verdict,
};
pub(crate) use keys::{destination, key, octets, port_set};
pub(crate) use ruleset::Bounds;
pub(crate) use socket::{Filter, FilterError};

#[cfg(test)]
mod tests;
