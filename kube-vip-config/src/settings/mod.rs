//! The settings of `kube-vip manager`: Go-compatible flags, variables and file keys.
//!
//! ```text
//! flags, variables, file ──resolve()──> Settings ──manager()──> Manager, for the agent
//!                             |             |
//!                           table       `check`, manifests, docs/settings.md
//! ```
//!
//! Hosts without Kubernetes use [`crate::file`](mod@crate::file) instead. It has a separate reader because its format
//! is a tree, while these settings are a flat list.

mod arguments;
mod file;
mod ineffective;
mod installation;
mod manager;
mod manager_options;
mod markdown;
mod peers;
mod read;
mod resolve;
mod routers;
mod setting;
mod table;

use std::path::Path;

pub use arguments::{Flags, help, takes_next};
pub use file::File;
pub use installation::Takeover;
pub use manager::{
    Balancer, Bgp, Class, ControlPlane, Dhcp, DnsMode, ElectionBackend, HealthCheck, Kubernetes,
    Lease, LinkDownPolicy, Manager, Mode, Raft, Services,
};
pub use manager_options::{Datapath, ManagerOptions};
pub use markdown::page;
pub use resolve::{Origin, Problem, Settings, Value, Words, resolve};
pub use routers::{OtherFamily, router_address, routers, system};
pub use setting::{Empty, Group, Kind, Setting, State};
pub use table::{GROUPS, NameKind, OLD, ObsoleteSetting, all};

/// Loads settings from the flags, the environment and the configuration file, if one is named.
pub fn load(flags: &Flags) -> Settings {
    let variables: Words = std::env::vars_os()
        .map(|(name, value)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        })
        .collect();
    with_file(flags, &variables)
}

/// Resolves the settings, including those in the configuration file. The file's path is itself a setting, so flags and
/// variables are resolved once without it first.
fn with_file(flags: &Flags, variables: &Words) -> Settings {
    let Flags(flags) = flags;
    let without_file = resolve(flags, variables, None);
    let path = without_file.text("config_file");
    if path.is_empty() {
        return without_file;
    }
    resolve(flags, variables, Some(&File::read(Path::new(path))))
}

#[cfg(test)]
mod tests;
