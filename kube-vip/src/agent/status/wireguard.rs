//! The status of WireGuard tunnels.

use crate::agent::state::State;
use crate::config::Tunnel;
use crate::status::TunnelStatus;

pub(super) fn tunnels(state: &State) -> Vec<TunnelStatus> {
    let all = state.config.wireguard.iter().flat_map(|it| it.tunnels.values());
    all.map(|it| tunnel(state, it)).collect()
}

fn tunnel(state: &State, tunnel: &Tunnel) -> TunnelStatus {
    let (driver, address) = (&state.drivers.tunnels, tunnel.vip.addr());
    let session = driver.session(&tunnel.name);
    let stats = session.and_then(|it| it.stats);
    let age = stats.and_then(|it| it.handshake_age());
    let failure = driver.errors().find(|(vip, _)| **vip == address).map(|(_, it)| it.clone());
    let error = failure.or_else(|| session?.error.clone());
    let word = match age {
        _ if error.is_some() => "down",
        _ if !state.config.vips.contains(&address) => "unused",
        _ if !state.drivers.dataplane.fence().is_tunnel_open(&address) => "standby",
        None => "connecting",
        Some(_) => "up",
    };
    TunnelStatus {
        name: tunnel.name.clone(),
        address,
        endpoint: tunnel.endpoint,
        listen_port: tunnel.listen_port,
        state: word.to_owned(),
        handshake_seconds: age.map(|it| it.as_secs()),
        received_bytes: stats.map(|it| it.received),
        sent_bytes: stats.map(|it| it.sent),
        error,
    }
}

pub(super) fn warnings(state: &State) -> impl Iterator<Item = &String> {
    state.config.wireguard.iter().flat_map(|it| &it.errors)
}

/// Why the agent is not ready: it lacks a tunnel that it needs, or one is down.
pub(super) fn unready(state: &State) -> Option<String> {
    let wireguard = state.config.wireguard.as_ref()?;
    if wireguard.tunnels.is_empty() || state.config.vips_without_tunnel().next().is_some() {
        return wireguard.errors.first().cloned();
    }
    tunnels(state).into_iter().find_map(|it| it.error)
}
