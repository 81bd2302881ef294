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

pub(crate) use driver::Balancer;
pub use driver::Driver;
pub use ebpf::affinity::Session;
pub(crate) use ebpf::affinity::Sessions;
pub(crate) use ebpf::attach::{Attachment, Egress, Ingress};
pub(crate) use ebpf::cleanup::{left_instances, remove_left};
pub use ebpf::clock::ClockWriter;
pub use ebpf::dry_run::{Action, DryRun, Outcome};
pub(crate) use ebpf::dry_run::{DryRunError, FlowRecord, Live, TableLookup};
pub use ebpf::ipv6::Ipv6Upgrade;
pub(crate) use ebpf::ipv6::Loaded;
pub(crate) use ebpf::liveness::living;
pub use ebpf::object::{Hook, Object, event};
pub use ebpf::preload::PreloadTask;
pub(crate) use ebpf::preload::PreloadedPrograms;
pub use ebpf::records::{Flow, Key, Link, Put, Recorded, Records, ReplicationMaps, Translation};
pub(crate) use ebpf::remedy::{explain as explain_load_error, find as remedy};
pub use ebpf::snapshot::MapSnapshot;
pub(crate) use ebpf::snapshot::Uplink;
pub(crate) use ebpf::sync::{Changes, SyncError};
pub use ebpf::sync::{MapSync, server};
pub(crate) use ebpf::sys::{SysError, poll};
pub use fence::{Fence, Term};
pub(crate) use fence_kind::FenceMechanism;
