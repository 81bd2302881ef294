//! Small types that several crates need, above all containers whose successive snapshots share their memory.

#![forbid(unsafe_code)]

mod cow_map;
mod reuse;
mod symbol;
mod timing;

pub use cow_map::CowMap;
pub use reuse::reuse;
pub use symbol::Symbol;
pub use timing::TimingError;
