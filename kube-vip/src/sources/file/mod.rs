//! The configuration source for hosts without Kubernetes: a file ([`kube_vip_config::file`]), flags and environment
//! variables.

mod origin;
mod watch;

pub use origin::Origin;
pub use watch::watch;
