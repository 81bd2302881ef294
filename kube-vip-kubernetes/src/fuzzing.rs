//! What the API says, for fuzzers and for tests with random input.

pub use crate::ownership::registry::registry;
pub use crate::pools::fuzzing::pool;
pub use crate::services::fuzzing::Cluster;
