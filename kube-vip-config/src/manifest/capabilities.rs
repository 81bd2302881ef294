//! The capabilities that a container is given.

/// What the agent cannot do without.
pub(super) const ALWAYS: &[&str] = &["NET_ADMIN", "NET_RAW"];

/// What kernel programs need besides.
pub const FOR_PROGRAMS: &[&str] = &["BPF", "PERFMON"];
