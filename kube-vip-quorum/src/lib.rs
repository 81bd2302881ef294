//! Raft-based election of VIP owners, with time-limited grants that prevent two simultaneous owners.
//!
//! ```text
//! assignments (Raft log)       time limits (grants)              network and disk
//!   cluster   assign  readiness  grant: voter leader holder        transport   store
//!        └────────── raft ─────────────────┴───────────────────────────┴────────┘
//!                                         node
//! ```
//!
//! `cluster`, `assign`, `readiness` and `grant` do no I/O and read no clock. `docs/design.md#quorum` describes the
//! protocol and why it is safe.
//!
//! The transport also carries application messages (`messaging`), either between quorum members or between hosts that
//! use another election and authenticate by public key (`mesh`).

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
