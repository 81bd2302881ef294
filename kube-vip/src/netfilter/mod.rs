//! Rules for the kernel's packet filter (`nf_tables`), by netlink and with no program's help.
//!
//! [`Batch`] writes down what is to change, [`Filter`] has the kernel take it up as a whole or not at
//! all. Numbers and forms are those of `include/uapi/linux/netfilter/nf_tables.h`; only what is used
//! is here.

mod attributes;
mod batch;
mod connections;
mod destinations;
mod expression;
mod filter;
mod keys;
mod ruleset;

pub(crate) use batch::{Batch, Element, Family, Hook, Set, Table};
pub use connections::conntrack;
pub(crate) use connections::{Connection, forget};
pub use destinations::rule;
pub(crate) use destinations::{Action, Destinations};
pub(crate) use expression::{
    Comparison, Expression, Meta, NEW, Refusal, Register, Tracked, Verdict,
};
pub(crate) use filter::{Filter, FilterError};
pub(crate) use keys::{destination, key, octets, port_set};
pub(crate) use ruleset::Bounds;

#[cfg(test)]
mod tests;
