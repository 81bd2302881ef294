//! Election by a `Lease`, as client-go does it, with an end that the kernel can hold to.
//!
//! ```text
//!  record    what a Lease says          candidate   what to do next (pure)
//!  timing    15, 10 and 2 seconds       elector     its requests and its watch, for `campaign`
//!  name      which Lease                api         the API server
//!  several   Leases that addresses       many        what many Leases share
//!            are spread over
//!  control_plane   whose virtual IPs a Lease     maker   who has made one
//!                  stands for
//! ```
//!
//! `docs/design.md#lease-and-etcd` says what this promises and why that holds.

mod api;
mod candidate;
mod control_plane;
mod creator;
mod elector;
mod name;
mod record;
mod shards;
mod shared_watch;
mod snapshot;
#[cfg(test)]
mod tests;
mod timing;

pub use api::client;
pub use candidate::{Action, Answer, Candidate, Event, Now, Request, Sight, Standing, Term};
pub use control_plane::{control_plane_annotation, control_planes};
pub use creator::stranger;
pub use elector::{Settings, stand, stand_observed};
pub use name::{LeaseName, NameError};
pub use record::Record;
pub use shards::{Inspector, Said, Several, index_of};
pub use shared_watch::Many;
pub use snapshot::{Observer, Snapshot};
pub use timing::{Timing, TimingError};
