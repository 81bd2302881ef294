//! What is to hold there. The tests are in here so that `cargo xtask test cluster::` runs them.

mod agents;
mod api_servers;
mod daemon_set;
mod hardening;
mod install;
mod leftovers;
mod making;
mod migration;
mod nodes;
mod services;
mod shared;
