//! Validates a configuration against the host before it is applied.

mod backend_links;
mod change;
mod interfaces;
mod links;
mod ports;
mod vrrp;

pub(crate) use backend_links::{add_backend_links, keep_backend_links};
pub(crate) use change::check_change;
pub(crate) use interfaces::{find_vip_interfaces, keep_uplinks, primary_name, use_primary_names};
pub(crate) use links::check_host;
pub(crate) use links::{missing_interface, vip_error};
pub(crate) use ports::check_host_ports;
