//! Gratuitous ARP and unsolicited neighbour advertisements.
//!
//! The data plane answers requests; announcements correct the caches of neighbours, in a burst after a failover and
//! periodically from then on. The frames pass the fence on their way out.

mod announcer;
mod schedule;

pub(crate) use announcer::LinkAnnouncer;

#[cfg(test)]
mod tests;
