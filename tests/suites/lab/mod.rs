//! Tests of the lab itself.

pub(crate) mod basics;
pub(crate) mod faults;
pub(crate) mod observers;
