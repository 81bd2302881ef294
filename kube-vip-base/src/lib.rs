//! Small types that several crates need, above all containers whose successive snapshots share their memory.

#![forbid(unsafe_code)]

pub mod btf;
pub mod cadence;
mod cow_map;
mod cow_set;
pub mod ipv6_stages;
pub mod name_service;
mod reuse;
mod symbol;
mod timing;

pub use cow_map::{Change, CowMap};
pub use cow_set::CowSet;
pub use reuse::reuse;
pub use symbol::Symbol;
pub use timing::TimingError;
