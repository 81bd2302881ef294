//! The planner: a pure function from observed state to desired state.
//!
//! Hosts with the same configuration compute the same tables, because seeds and backend identities depend on nothing
//! else. Only the path to a backend differs between hosts.

mod alternate_paths;
mod announcements;
mod backend_paths;
mod backups;
mod changes;
mod checks;
mod compose;
pub mod delivery;
mod desired;
mod events;
pub mod features;
mod frontends;
mod hooks;
mod labels;
mod move_costs;
mod mss;
mod nat;
mod networks;
mod nodes;
mod open_flows;
mod ownership;
mod pace;
mod paths;
mod peers;
mod previous;
mod proxies;
mod proxy_loops;
mod reply_devices;
mod reporter;
mod retention;
mod routes;
mod seed;
mod silent_hosts;
mod stateful;
mod statuses;
mod stranded;
#[cfg(test)]
mod tests;
mod uplinks;
mod vips;

pub use self::announcements::{Announcement, Announcements};
pub use self::changes::has_foreign_addresses;
pub use self::checks::checked_by_connecting;
pub use self::checks::{check_results, checks, is_port_left_to_host, local_server, unready};
pub use self::compose::{follow, plan, replan};
#[doc(inline)]
pub use self::features::egress;
pub use self::features::sublinks::{Attachment, Sublink, SublinkKind};
pub use self::features::wireguard::{OwnedTunnel, TunnelDevice, WireGuardPlan};
pub use self::hooks::{choose_hooks, shares_tc_with};
pub use self::labels::service_labels;
pub use self::move_costs::{MoveCost, MoveCosts, move_costs};
pub use self::nat::forwarded;
pub use self::nat::shares_sessions;
pub use self::networks::BackendNetworks;
pub use self::nodes::{have_next_hops, watched_peers};
pub use self::nodes::{run_on_peers, wanted};
pub use self::open_flows::OpenFlows;
pub use self::ownership::{is_unassigned, unbalanced};
pub use self::pace::{Pace, is_entry};
pub use self::paths::degradation;
pub use self::peers::{peer_obstacles, targets};
pub use self::previous::PreviousPlan;
pub use self::reply_devices::is_side_device;
pub use self::retention::{MapState, Retained, Retention};
pub use self::routes::{
    Routing, Withheld, aggregates_for, has_lost_all_peers, is_server_up, routes_for, withheld,
};
pub use self::seed::hash_to_seed as seed;
pub use self::stateful::{may_forward_tcp, path_degradation};
pub use self::statuses::shared_address;
pub use self::statuses::{Extras, Status};
pub use self::stranded::{ports_for_election, stranded_services};
pub use self::uplinks::NOT_BALANCING;
pub use desired::{
    AlternatePath, Backend, Clients, DataPlane, Desired, ForwardingPath, Frontend, Grant,
    HeldAddress, HopKind, Mss, NetworkPlan, NextHop, Node, NodePaths, Pods, Proxy, Uplink,
    Upstream, Vip,
};
