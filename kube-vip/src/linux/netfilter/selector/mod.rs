//! Reads what a firewall rule tests and does, from its nftables expressions or its iptables entry.

mod fields;
mod nftables;
mod xtables;

pub(crate) use self::nftables::parse_rule;
#[cfg(feature = "testing")]
pub use self::nftables::rule;
pub(super) use self::xtables::parse_entry;
use crate::view::firewall::Selector;

#[derive(Clone, Debug, Default)]
pub(crate) struct ParsedRule {
    pub(crate) selector: Selector,
    /// Set if the rule itself tests the IP version, as in an `inet` table.
    pub(crate) is_ipv4: Option<bool>,
    /// The chains to which it may send a packet.
    pub(crate) targets: Vec<String>,
    pub(crate) handle: Option<u64>,
}
