//! Grants: who may answer for a VIP, until when. Pure; every moment is passed in.
//!
//! A grant ends a fixed length, the lease, after the *sending* of the newest heartbeat that a
//! majority of the voters has acknowledged. A voter that has acknowledged one withholds its vote for
//! that long, and for as long after its own start. So a leader that others elect comes after the
//! end of all that was granted before.

mod acknowledgements;
mod election;
mod holder;
mod leader;
mod messages;
#[cfg(test)]
mod tests;
mod voter;
mod voters;

pub use acknowledgements::Ledger;
pub use election::Election;
pub use holder::{Holder, Lease};
pub use leader::{Claim, MoveError, Tenure};
pub use messages::{Answer, Ask, Granted, Held};
pub use voter::{Voter, Withheld};
pub use voters::Voters;
