//! Gives each Service address one owner, even while nodes disagree about which Lease decides.
//!
//! A node answers for an address only while it holds a Lease *and* the address registry records its claim under that
//! tenure. `docs/design.md#service-addresses` has the argument and its limits.
//!
//! [`Ownership`] and [`Claimer`] reach the outside only through traits, so the simulation runs them unchanged.

mod address_list;
mod api;
mod claimer;
mod expiry;
pub(crate) mod registry;
mod state;

pub use api::{ANNOTATION, RegistryApi};
pub use claimer::{Api, ApiError, Claimer, Legacy, Outcome};
pub use registry::REGISTRY;
pub use registry::{claims, claims_of_others};
pub use state::{Kernel, Ownership, Shared};
