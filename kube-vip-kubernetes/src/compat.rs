//! Released paths of modules that have moved.

#[deprecated = "renamed to `permissions`"]
pub mod rights {
    pub use crate::pools::permissions::without_nodes;
}
