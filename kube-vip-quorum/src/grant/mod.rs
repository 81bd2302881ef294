//! Grants: time-limited permissions to own a VIP. No I/O; the caller passes in the time.
//!
//! A grant expires one lease duration after the leader *sent* the newest heartbeat acknowledged by a majority. A
//! voter withholds its vote for that long after each acknowledgement and after its own start. All grants have
//! therefore expired by the time a new leader is elected.

mod acknowledgements;
mod election;
mod holder;
mod leader;
mod messages;
#[cfg(test)]
mod tests;
mod voter;
mod voters;

pub use acknowledgements::Acknowledgements;
pub use election::Election;
pub use holder::{Holder, Lease};
pub use leader::{LeaderState, LeadershipOrigin, MoveError};
pub use messages::{GrantRequest, GrantResponse, Granted, Held};
pub use voter::{Voter, Withheld};
pub use voters::Voters;
