//! Linux capabilities of the container.

/// Capabilities that the agent always needs.
pub(super) const ALWAYS: &[&str] = &["NET_ADMIN", "NET_RAW"];

/// Additional capabilities for loading eBPF programs.
pub const FOR_PROGRAMS: &[&str] = &["BPF", "PERFMON"];
