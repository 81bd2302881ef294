//! Brief runs: every test, with fewer repetitions and cheaper hosts.
//!
//! `cargo xtask test` asks for one unless it is given `--full`. Benchmarks and the demo never do.

use std::env;

pub fn is_brief() -> bool {
    env::var_os("KUBE_VIP_BRIEF").is_some_and(|value| !value.is_empty())
}

pub fn brief_or<T>(brief: T, full: T) -> T {
    if is_brief() { brief } else { full }
}
