//! Entry points for fuzzing the parsers of API objects.

pub use crate::ownership::registry::registry;
pub use crate::pools::fuzzing::pool;
pub use crate::saved::format::saved_part;
pub use crate::services::fuzzing::Cluster;
