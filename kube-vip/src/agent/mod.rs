//! Starts the agent's components and connects them in the main loop.
//!
//! | file | step |
//! |---|---|
//! | `launch` | entry points for plain hosts and Kubernetes |
//! | `start` | runs preflight checks, takes locks, starts components |
//! | `main_loop` | waits for an event |
//! | `configuration` | applies or rejects a configuration change |
//! | `reconcile` | observes, elects, plans, applies and reports |
//! | `shutdown` | hands over VIPs and restores the host |
//! | `upgrade` | hands everything over to a new process instead |

mod admin;
mod affinity;
mod backlog;
mod claims;
mod clock;
mod configuration;
mod conflict_detection;
mod convergence;
pub(crate) mod diagnose;
mod drivers;
mod handover;
mod host_requests;
mod inheritance;
mod kubernetes;
mod launch;
mod local_connections;
mod main_loop;
mod nat_next_hops;
mod peers;
mod preload;
mod pruning;
mod reconcile;
mod requests;
mod rollback;
mod shutdown;
mod signals;
mod sources;
mod start;
mod state;
mod status;
mod takeover;
mod tasks;
mod upgrade;
mod waiting;
mod witness;

pub(crate) use launch::run_upgradable;
pub use launch::{run_file, run_keepalived_vip, run_manager, run_manager_with};
pub(crate) use start::check_file;
pub(crate) use upgrade::Link;
