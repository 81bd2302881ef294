//! Agreement among hosts about who owns each VIP, and bounds that make two owners impossible.
//!
//! ```text
//! who owns what (the log)      for how long (grants)             the wire and the disk
//!   cluster   assign  readiness  grant: voter tenure holder        transport   store
//!        └────────── raft ─────────────────┴───────────────────────────┴────────┘
//!                                         node
//! ```
//!
//! `cluster`, `assign`, `readiness` and `grant` are pure: no I/O, no clock of their own, every moment is passed
//! in. `docs/design.md#quorum` has the protocol and why it is safe.
//!
//! Hosts also carry messages that are not this crate's (`post`): those that agree here, and those that
//! agree elsewhere and know each other by their keys (`mesh`).

#![forbid(unsafe_code)]

pub mod assign;
pub mod cluster;
#[cfg(feature = "testing")]
pub mod fuzzing;
pub mod grant;
pub mod mesh;
pub mod messaging;
pub mod node;
pub mod raft;
pub mod readiness;
pub mod store;
pub mod time;
pub mod transport;

#[deprecated = "renamed to `messaging`"]
pub mod post {
    pub use super::messaging::*;
}
