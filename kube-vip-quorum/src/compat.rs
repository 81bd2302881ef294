//! Released paths of modules that have moved.

#[deprecated = "renamed to `messaging`"]
pub mod post {
    #[expect(deprecated, reason = "released names")]
    pub use crate::messaging::{Messenger, Post, Receiver};
}
