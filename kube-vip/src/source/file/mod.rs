//! The file of a plain host, with flags and variables beside it. Its format is in [`kube_vip_config::file`].

mod origin;
mod watch;

pub use origin::Origin;
pub use watch::watch;
