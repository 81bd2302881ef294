//! The configuration source for hosts without Kubernetes: a file ([`kube_vip_config::file`]), flags and environment
//! variables.

mod names;
mod origin;
mod watch;

pub(crate) use names::resolve_names;
pub(crate) use origin::Origin;
pub(crate) use watch::watch;
