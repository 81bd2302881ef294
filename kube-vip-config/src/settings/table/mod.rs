//! The table of all settings, which drives parsing, help, documentation and tests.
//!
//! To add a setting, add a row here and, if the agent uses it, a field to [`super::Manager`].

mod balancer;
mod bgp;
mod control_plane;
mod election;
mod host;
mod modes;
mod old;
mod services;

pub use old::{NameKind, OLD, ObsoleteSetting};

use super::setting::{Group, Setting};

/// All setting groups, in display order.
pub const GROUPS: [Group; 12] = [
    modes::MODES,
    control_plane::CONTROL_PLANE,
    balancer::BALANCER,
    balancer::HEALTH,
    election::ELECTION,
    election::RAFT,
    election::VRRP,
    services::SERVICES,
    services::EGRESS,
    bgp::BGP,
    bgp::ROUTES,
    host::HOST,
];

/// All settings without their groups.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    GROUPS.iter().flat_map(|group| group.settings)
}
