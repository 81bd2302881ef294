//! BGP-4 (RFC 4271) and BFD (RFC 5880) for a host that originates routes and learns none.
//!
//! Nothing here does I/O or reads a clock: callers pass bytes and the time in, and take bytes out.

#![forbid(unsafe_code)]

mod attributes;
pub mod bfd;
#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
mod message;
mod notification;
mod session;
mod update;

pub use attributes::{Attributes, Community};
pub use notification::Notification;
pub use session::{
    ANY_EXTERNAL_AS, Aggregates, End, Offer, Restart, Routes, Session, Settings, State,
};
pub use update::NextHops;

/// The TCP port of BGP (RFC 4271 §8.2.1).
pub const PORT: u16 = 179;
