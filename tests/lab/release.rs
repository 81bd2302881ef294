//! The files that `cargo xtask package` makes.

use std::path::PathBuf;

use anyhow::{Context as _, Result};

/// The version in the release file names.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

pub fn directory() -> Result<PathBuf> {
    let named = std::env::var_os("KUBE_VIP_PACKAGE").context(
        "KUBE_VIP_PACKAGE names no directory with release files; `cargo xtask test` makes one",
    )?;
    PathBuf::from(named).canonicalize().context("looking for KUBE_VIP_PACKAGE")
}
