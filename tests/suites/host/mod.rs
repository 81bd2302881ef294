//! Coexistence with the host's interfaces, firewall and other programs.

pub(crate) mod clsact;
pub(crate) mod coexistence;
pub(crate) mod container;
pub(crate) mod devices;
pub(crate) mod fallbacks;
pub(crate) mod firewall;
pub(crate) mod hooks;
pub(crate) mod instances;
pub(crate) mod interference;
pub(crate) mod io_errors;
pub(crate) mod uplinks;
