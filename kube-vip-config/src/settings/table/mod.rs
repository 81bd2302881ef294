//! The table of settings: all of them, by purpose. Parsing, help, documentation and tests go by it.
//!
//! A new setting is a row here and, where the agent is to use it, a field of [`super::Manager`]. A
//! feature that comes to exist has the `state` of its rows changed.

mod balancer;
mod bgp;
mod control_plane;
mod election;
mod host;
mod modes;
mod old;
mod services;

pub use old::{NameKind, OLD, Old};

use super::setting::{Group, Setting};

/// All settings, in the order in which they are shown.
pub const GROUPS: [Group; 11] = [
    modes::MODES,
    control_plane::CONTROL_PLANE,
    balancer::BALANCER,
    balancer::HEALTH,
    election::ELECTION,
    election::RAFT,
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
