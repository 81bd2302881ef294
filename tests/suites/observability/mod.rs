//! Status, metrics and inspection tools.

pub(crate) mod explain;
pub(crate) mod inspect;
pub(crate) mod metrics;
