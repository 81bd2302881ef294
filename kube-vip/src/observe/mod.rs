//! What the agent notices of its host, for people: nothing here changes anything.

pub mod conflicts;
pub mod events;
pub mod owners;
pub mod process;
pub(crate) mod reverse_path;
