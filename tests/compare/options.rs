//! The options of `cargo xtask compare`, which it passes as `KUBE_VIP_COMPARE_*` variables.

use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::LazyLock;

use anyhow::{Result, anyhow};

use crate::plan::generate::Size;
use crate::plan::sequence::Sequence;
use crate::plan::surroundings::Surroundings;

/// The size of each lab. The generator and the verdict depend on it too.
pub(crate) static NODES: LazyLock<usize> =
    LazyLock::new(|| variable("KUBE_VIP_COMPARE_NODES").expect("a number of nodes").unwrap_or(3));

pub(crate) struct Options {
    pub seed: u64,
    pub size: Size,
    /// Runs instead of generated sequences.
    pub replay: Option<Sequence>,
    pub surroundings: Surroundings,
    pub shrinks: bool,
    /// Whether the test has the machine to itself. Bounds are then tighter, and a lost connection needs no replay.
    pub is_strict: bool,
    /// Go kube-vip, to hold the reference's addresses.
    pub go: Option<PathBuf>,
}

impl Options {
    /// The defaults are those of `cargo xtask test`.
    pub(crate) fn from_environment() -> Result<Self> {
        Ok(Self {
            seed: variable("KUBE_VIP_COMPARE_SEED")?.unwrap_or(1),
            size: Size {
                services: variable("KUBE_VIP_COMPARE_SERVICES")?.unwrap_or(12),
                operations: variable("KUBE_VIP_COMPARE_OPERATIONS")?.unwrap_or(6),
                fault_sequences: variable("KUBE_VIP_COMPARE_FAULTS")?.unwrap_or(1),
            },
            replay: variable("KUBE_VIP_COMPARE_REPLAY")?,
            surroundings: variable("KUBE_VIP_COMPARE_SURROUNDINGS")?.unwrap_or_default(),
            shrinks: variable("KUBE_VIP_COMPARE_SHRINK")?.unwrap_or(false),
            is_strict: variable("KUBE_VIP_COMPARE_STRICT")?.unwrap_or(false),
            go: variable("KUBE_VIP_GO")?,
        })
    }
}

pub(crate) fn variable<T: FromStr<Err: Display>>(name: &str) -> Result<Option<T>> {
    let text = std::env::var(name).unwrap_or_default();
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|error| anyhow!("invalid {name}: {error:#}"))
}
