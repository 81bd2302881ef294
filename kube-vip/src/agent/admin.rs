//! What commands have overridden on this host. It is kept across reloads, upgrades and restarts, until a reboot.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::config::{Affinity, Config};
use crate::election::vrrp::{Groups, MoveOrder};
use crate::linux::{StateFile, run_dir};
use crate::status::host::ServerMode;

pub(super) struct Admin {
    file: StateFile,
    saved: Saved,
    /// The `kube-vip move` commands that the VRRP groups of these VIPs have yet to receive.
    pending_moves: Vec<(IpAddr, MoveOrder)>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    /// By load balancer. Enabled servers are not listed.
    servers: BTreeMap<String, BTreeMap<SocketAddr, ServerMode>>,
    /// Under VRRP.
    is_drained: bool,
}

impl Admin {
    /// Restores the drains that commands have set on this host from the state file, or starts without any.
    pub(super) fn load(instance: &str) -> Self {
        let file = StateFile::new(&run_dir(), instance, "admin", "");
        let (saved, _age) = file.read().unwrap_or_default();
        Self { file, saved, pending_moves: Vec::new() }
    }

    pub(super) fn mode(&self, balancer: &str, server: SocketAddr) -> ServerMode {
        let mode = self.saved.servers.get(balancer).and_then(|servers| servers.get(&server));
        mode.copied().unwrap_or(ServerMode::Enabled)
    }

    /// Records that a command has enabled, drained or disabled `server`. Enabled is the default, so it is not stored.
    pub(super) fn set_mode(&mut self, balancer: &str, server: SocketAddr, mode: ServerMode) {
        let servers = self.saved.servers.entry(balancer.to_owned()).or_default();
        servers.insert(server, mode);
        self.retain_servers(|_, _, mode| mode != ServerMode::Enabled);
        self.save();
    }

    pub(super) fn set_drained(&mut self, is_drained: bool) {
        self.saved.is_drained = is_drained;
        self.save();
    }

    pub(super) fn is_drained(&self) -> bool {
        self.saved.is_drained
    }

    pub(super) fn queue_move(&mut self, vip: IpAddr, order: MoveOrder) {
        self.pending_moves.push((vip, order));
    }

    /// Passes the effects of the commands `kube-vip drain` and `kube-vip move` on to the VRRP groups.
    pub(super) fn send_to_vrrp(&mut self, groups: &Groups) {
        groups.set_drained(self.saved.is_drained);
        for (vip, order) in std::mem::take(&mut self.pending_moves) {
            groups.request_move(vip, order);
        }
    }

    /// Sets the weight of the servers that a command has drained or disabled to 0 in `config`. Also forgets the saved
    /// modes of servers that are no longer configured.
    pub(super) fn apply_server_modes(&mut self, config: &mut Arc<Config>) {
        if self.saved.servers.is_empty() {
            return;
        }

        let configured = configured_servers(config);
        let has_removed =
            self.retain_servers(|balancer, server, _| configured.contains(&(balancer, server)));
        if has_removed {
            self.save();
        }

        let config = Arc::make_mut(config);
        for (balancer, servers) in &self.saved.servers {
            for (server, mode) in servers {
                zero_weight_in_proxy(config, balancer, *server);

                // With session affinity, `mode` decides whether the server keeps its existing clients.
                zero_weight_in_balancer(config, balancer, *server, *mode);
            }
        }
    }

    /// Keeps only the saved servers for which `is_kept` is true. Returns whether any was removed.
    fn retain_servers(&mut self, is_kept: impl Fn(&str, SocketAddr, ServerMode) -> bool) -> bool {
        let mut has_removed = false;
        self.saved.servers.retain(|balancer, servers| {
            let count = servers.len();
            servers.retain(|server, mode| is_kept(balancer, *server, *mode));
            has_removed |= servers.len() < count;
            !servers.is_empty()
        });
        has_removed
    }

    fn save(&self) {
        if let Err(error) = self.file.write(&self.saved) {
            let path = self.file.path().display();
            warn!(%error, "failed to write {path}; a restart will undo all drains");
        }
    }
}

/// The address of each backend server in `config`, with the name of its load balancer or proxy.
pub(super) fn configured_servers(config: &Config) -> Vec<(&str, SocketAddr)> {
    let mut all = Vec::new();
    for balancer in &config.load_balancers {
        for backend in balancer.backends.iter() {
            all.push((&*balancer.name, SocketAddr::new(backend.address, backend.port)));
        }
    }

    for balancer in &config.http_balancers {
        for backend in &balancer.backends {
            all.push((&*balancer.name, backend.address));
        }
    }
    all
}

/// Takes `server` out of rotation in the user-space proxy `name`, by giving it the weight 0.
fn zero_weight_in_proxy(config: &mut Config, name: &str, server: SocketAddr) {
    for balancer in config.http_balancers.iter_mut().filter(|balancer| balancer.name == name) {
        for backend in balancer.backends.iter_mut().filter(|backend| backend.address == server) {
            backend.weight = 0;
        }
    }
}

/// Takes `server` out of rotation in the load balancer `name`, by giving it the weight 0.
///
/// If the load balancer has session affinity, a drained server keeps its existing clients, and a disabled one does not.
fn zero_weight_in_balancer(config: &mut Config, name: &str, server: SocketAddr, mode: ServerMode) {
    for balancer in config.load_balancers.iter_mut().filter(|balancer| *balancer.name == *name) {
        let mut backends = balancer.backends.to_vec();
        for backend in &mut backends {
            if SocketAddr::new(backend.address, backend.port) == server {
                backend.weight = 0;
            }
        }
        balancer.backends = backends.into();

        if balancer.affinity != Affinity::None
            && let Some(options) = Arc::make_mut(&mut config.features).host.balancers.get_mut(name)
        {
            let server_options = options.backends.entry(server).or_default();
            server_options.keeps_clients = mode == ServerMode::Drained;
        }
    }
}
