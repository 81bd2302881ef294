//! The version of this build.

/// With the commit as build metadata, if it is known: `0.2.0+1a2b3c4d`.
pub(crate) const FULL: &str = env!("KUBE_VIP_VERSION");

/// The release and the commit, which may be empty.
pub(crate) fn split(full: &str) -> (&str, &str) {
    full.split_once('+').unwrap_or((full, ""))
}
