//! The data plane driver: load balancing and VIP fencing with eBPF, or with nftables as a fallback.

pub(crate) mod ebpf;
mod nftables;
pub(crate) mod sysctl;
pub use ebpf::counters;
mod backstop;
mod driver;
mod fence;
mod fence_kind;

pub(crate) use ebpf::handshakes::HandshakeCounters;
pub(crate) use ebpf::pins::can_pin;
pub(crate) use nftables::delivery::{DeliveryTables, label_of};
pub(crate) use nftables::{remove_leftovers as remove_rules, remove_tunnel_fence, trace_table};
pub(crate) use sysctl::parameters::Sysctls;
pub(crate) use sysctl::reserved_ports::PortReservation;

pub use driver::{Balancer, Driver, DriverError};
pub use ebpf::affinity::{Session, Sessions};
pub use ebpf::attach::{Attachment, Egress, Ingress};
pub use ebpf::cgroup::Sockets;
pub use ebpf::cleanup::{CleanupReport, left_instances, remove_left};
pub use ebpf::clock::ClockWriter;
pub use ebpf::dry_run::{
    Action, DryRun, DryRunError, FlowRecord, Live, NextHop, Outcome, TableLookup,
};
pub use ebpf::ids::CapacityError;
#[expect(deprecated, reason = "a released name")]
pub use ebpf::ipv6::Whole;
pub use ebpf::ipv6::{Ipv6Upgrade, Loaded, Loading};
pub use ebpf::liveness::{RunningAgent, living};
pub use ebpf::maps::Maps;
pub use ebpf::object::{Hook, LoadError, Object, event};
pub use ebpf::preload::{PreloadTask, PreloadedPrograms};
pub use ebpf::records::{Flow, Key, Link, Put, Recorded, Records, ReplicationMaps, Translation};
pub(crate) use ebpf::remedy::{explain as explain_load_error, find as remedy};
pub use ebpf::snapshot::{FrontendSnapshot, MapSnapshot, Uplink};
pub use ebpf::sync::{Changes, MapSync, SyncError, server};
pub use ebpf::sys::{SysError, poll};
pub use fence::{Fence, FenceError, LeaseError, Term};
pub use fence_kind::FenceMechanism;
