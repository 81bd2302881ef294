//! Fuzzing entry points for peer messages and state files.

pub use crate::node::fuzzing::question;
pub use crate::store::fuzzing::state;
pub use crate::transport::fuzzing::stream;
