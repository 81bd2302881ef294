//! Starts all parts, and connects them by the main loop.
//!
//! | file | step |
//! |---|---|
//! | `launch` | the two ways in: a file, or Kubernetes |
//! | `start` | checks, locks, and each part in its turn |
//! | `main_loop` | waits for an event |
//! | `configuration` | takes up a changed configuration, or refuses it |
//! | `reconcile` | `sources` → view → plan → `drivers` |
//! | `ending` | hands over, and leaves the host as it was found |

mod affinity;
mod clock;
mod configuration;
mod conflict_detection;
mod convergence;
mod drivers;
mod kubernetes;
mod launch;
mod main_loop;
mod nat_next_hops;
mod preload;
mod pruning;
mod reconcile;
mod requests;
mod rollback;
mod shutdown;
mod signals;
mod sources;
mod stale_peers;
mod start;
mod state;
mod status;
mod takeover;

pub use launch::{run_file, run_manager};
