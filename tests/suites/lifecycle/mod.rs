//! Restarts, upgrades and what an agent leaves behind.

pub(crate) mod leftovers;
pub(crate) mod restarts;
pub(crate) mod takeover;
pub(crate) mod upgrade;
