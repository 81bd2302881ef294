//! Brief runs: every test, with fewer repetitions and cheaper hosts.
//!
//! `cargo xtask test` asks for one unless it is given `--full`. Benchmarks and the demo never do.

use std::env;

/// Whether this run is brief.
pub fn is_brief() -> bool {
    env::var_os("KUBE_VIP_BRIEF").is_some_and(|value| !value.is_empty())
}

/// The first in a brief run, the second in a full one.
pub fn brief_or<T>(brief: T, full: T) -> T {
    if is_brief() { brief } else { full }
}

/// Whether a host's agent begins with the first programs and changes to the whole ones while it serves. In a brief
/// run only n1's does, since the verifier takes more time than anything else in the lab.
pub fn loads_first_programs(host: &str) -> bool {
    !is_brief() || host == "n1"
}
