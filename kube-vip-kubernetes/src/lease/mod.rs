//! Leader election with a `Lease`, compatible with client-go, with a deadline that the kernel can enforce.
//!
//! `candidate` is the pure state machine of the record, which `elector` drives through `api`. `succession` adds the
//! `claim`s of the other agents in a `group`, so that ownership outlasts the API server. `shards` spreads addresses
//! over several Leases, and `shared_watch` serves many Leases with one watch.
//!
//! See `docs/design.md#lease-and-etcd` for the guarantee and its proof.

mod api;
mod candidate;
mod claim;
mod control_plane;
mod creator;
mod elector;
mod group;
mod record;
mod shards;
mod shared_group;
mod shared_watch;
mod snapshot;
mod succession;
#[cfg(test)]
mod tests;
mod timing;

pub use api::annotate;
pub use api::client;
pub use candidate::{
    Action, Answer, Candidate, Event, Now, ObservedLease, Request, Standing, Term,
};
pub use claim::{Claim, ClaimKind, LeaseId, Message};
pub use control_plane::{control_plane_annotation, control_planes};
pub use creator::stranger;
pub use elector::stand_in_group;
pub use elector::{Settings, stand, stand_observed};
pub use group::{CheckRequest, Group, Liveness, Responder, Rule};
pub use kube_vip_types::lease::{LeaseName, NameError};
pub use record::Record;
pub use shards::{ShardChecker, ShardCount, Shards, index_of};
pub use shared_group::SharedGroup;
pub use shared_watch::SharedWatch;
pub use snapshot::{Observer, Snapshot};
pub use succession::Succession;
pub use timing::{Timing, TimingError};
