//! Tests on kubeadm clusters, grouped in this module so that `cargo xtask test cluster::` selects them.

mod agents;
mod api_servers;
mod daemon_set;
mod hardening;
mod install;
mod leftovers;
mod making;
mod migration;
mod nodes;
mod outage;
mod services;
mod shared;
mod uninstall;
