//! Announces VIPs as routes in a kernel table, which a routing daemon reads.

mod announcer;
mod ledger;
mod routes;

pub(crate) use announcer::{TableAnnouncer, remove_left};
