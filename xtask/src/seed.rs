//! What tests draw: the same each time, unless asked for something else.

use std::ffi::OsString;
use std::time::{SystemTime, UNIX_EPOCH};

/// Where tests that draw take their seed from. Without them they take the one they always do
/// (`.cargo/config.toml` has that of the property tests).
const SEEDS: [&str; 5] = [
    "PROPTEST_RNG_SEED",
    "KUBE_VIP_CHAOS_SEED",
    "KUBE_VIP_MODEL_SEED",
    "KUBE_VIP_SEED",
    "KUBE_VIP_SIM_FIRST",
];

/// A new one, short enough to be typed.
pub(crate) fn draw() -> u32 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.subsec_nanos() % 1_000_000 + 2
}

/// What has all of them draw by this seed.
pub(crate) fn variables(seed: u32) -> impl Iterator<Item = (&'static str, OsString)> {
    SEEDS.into_iter().map(move |name| (name, seed.to_string().into()))
}
