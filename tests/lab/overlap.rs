//! Two owners of one address end a test with a panic, which no retry loop or `is_err()` can absorb.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;

use crate::frame::Mac;

/// Fails the test. `cargo xtask test` matches the message, so this works on any thread.
#[track_caller]
pub fn two_owners(address: impl Display, evidence: impl Display) -> ! {
    panic!("FATAL: two owners for {address}: {evidence}")
}

/// Fails the test if several hosts replied to the same request.
#[track_caller]
pub(crate) fn check(address: IpAddr, responders: &BTreeSet<Mac>) {
    if responders.len() > 1 {
        two_owners(address, format_args!("{responders:?} replied to one request"));
    }
}
