//! Addresses for Services out of pools, as the Go program's cloud provider gives them.
//!
//! ```text
//!  pool         the words that name addresses      service      what is read of a Service, and written
//!  config_map   which pool is whose                problem      why one gets no address
//!
//!  allocation   what is given to whom (pure)       allocator    the one host that does it
//!                                                  gate         keeps it from going on past its time
//!  networks     which addresses nobody gets, and those that a namespace may have
//!  rights       what an agent may not know
//! ```

mod allocation;
mod allocator;
mod config_map;
mod fence;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
pub mod networks;
pub mod permissions;
mod pool;
mod problem;
mod service;

pub use allocator::{Allocator, Serves, Settings};

#[deprecated = "renamed to `permissions`"]
pub mod rights {
    pub use super::permissions::*;
}
