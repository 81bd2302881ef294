//! A configuration against the host that it is to run on, before anything is changed there.

mod change;
mod interfaces;
mod links;
mod mirror;
mod ports;

pub use change::check_change;
pub(crate) use interfaces::{find_vip_interfaces, first_name, keep_uplinks, use_first_names};
pub use links::check_host;
pub(crate) use links::{missing_interface, unfit_vip};
pub use mirror::mirror_error;
pub use ports::check_host_ports;
