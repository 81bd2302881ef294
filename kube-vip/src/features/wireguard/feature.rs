//! Connects WireGuard to the agent and its fence.

use std::net::IpAddr;

use anyhow::{Context as _, Result};
use tokio::task::block_in_place;
use tokio::time::Instant;

use super::Tunnels;
use super::status::{self, TunnelStatus};
use crate::config::{Config, Tunnel};
use crate::drivers::dataplane::{Fence, remove_tunnel_fence};
use crate::drivers::{Driver, Outcome, Step, Transition};
use crate::features::interface::{Applied, Cleanup, Feature, Startup};
use crate::plan::Desired;
use crate::plan::features::wireguard::stranded_services;
use crate::sources::links::{self, Links};
use crate::status::{Code, Condition, HOST, Status, Style};

/// Devices removed per reconciliation, since each waits for RCU. Their link events start the next one.
const MAX_REMOVALS: usize = 16;

impl Driver for Tunnels {
    /// Creates the planned WireGuard devices and their nftables rules, in the first phase of a reconciliation. It also
    /// sends an event for each Service whose tunnel is on this host while its Pods are not.
    ///
    /// The returned future does the work on the devices. In an audit, the periodic comparison with the kernel, it also
    /// restores deleted rules.
    fn build<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        self.options.clone_from(&transition.config.features.tunnels);
        let stranded = stranded_services(transition.view, &transition.to.wireguard);
        outcome.events.extend(self.events.due_events(transition.config, &stranded));

        // This is no recursion: the inherent method of the same name creates the devices and rules.
        Box::pin(Self::build(self, &transition.to.wireguard, transition.is_audit))
    }

    /// Connects the planned tunnels, and deletes the devices of former ones. A tunnel needs its address and the load
    /// balancer in place, so this uses the hook for the last phase of a reconciliation.
    ///
    /// It first writes the fence: nftables rules that let a tunnel send only while this host owns its VIP. With
    /// `is_audit`, the periodic comparison with the kernel, it also repairs running tunnels.
    fn retire<'a>(
        &'a mut self,
        transition: &'a Transition<'_>,
        outcome: &'a mut Outcome,
    ) -> Step<'a> {
        let Transition { config, to: desired, fence, is_audit, .. } = *transition;
        if config.wireguard.is_some()
            && let Err(error) =
                block_in_place(|| fence.fence_tunnels(&config.instance, &desired.wireguard.ports))
        {
            outcome.fail_with([format!("failed to fence WireGuard tunnels: {error}")]);
        }

        Box::pin(async move {
            self.connect(&desired.wireguard, is_audit, |vip| fence.is_tunnel_open(vip)).await;
            outcome.fail_with(self.errors().map(|(_, error)| error.clone()));

            // The inherent method `Tunnels::retire` deletes the devices.
            let stale = desired.wireguard.stale.iter().take(MAX_REMOVALS);
            let deletion = Self::retire(self, stale).await;
            outcome.fail(deletion.err());
        })
    }

    fn tick(&mut self, _: &Desired) -> Step<'_> {
        Box::pin(self.poll())
    }

    /// Removes the WireGuard tunnels when the agent stops. Their fence, the nftables rules that let a tunnel send only
    /// while this host owns its VIP, is removed only after that has succeeded.
    fn close<'a>(&'a mut self, fence: &'a Fence, outcome: &'a mut Outcome) -> Step<'a> {
        let remove_tunnels_and_fence = async {
            let links = links::snapshot().await?;
            self.clear(&links).await?;
            let fence_removal = fence.close_tunnels();
            anyhow::Ok(fence_removal?)
        };
        Box::pin(async {
            let result = remove_tunnels_and_fence.await;

            let error_if_any = result.context("failed to remove WireGuard tunnels").err();
            outcome.fail(error_if_any);
        })
    }
}

impl Feature for Tunnels {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(Some(Self::new(&startup.config.instance)))
    }

    /// The VIPs that this host should leave to others: those without a configured tunnel, and those whose tunnel it has
    /// kept failing to set up (`abandoned`).
    fn unservable(&self, config: &Config) -> Vec<IpAddr> {
        config.vips_without_tunnel().chain(self.abandoned()).copied().collect()
    }

    /// Why WireGuard keeps the agent from being ready: a configuration error has left it without a tunnel that it
    /// needs, or a tunnel is down.
    ///
    /// Returns `None` if there is no error to report. A missing tunnel counts only if the configuration has an error.
    fn unready(&self, applied: &Applied<'_>) -> Option<Condition> {
        let wireguard = applied.config.wireguard.as_ref()?;
        let lacks_tunnel =
            wireguard.tunnels.is_empty() || applied.config.vips_without_tunnel().next().is_some();

        let error = if lacks_tunnel {
            wireguard.errors.first().cloned()
        } else {
            wireguard.tunnels.values().find_map(|tunnel| tunnel_status(self, applied, tunnel).error)
        };
        error.map(|error| Code::FeatureFailed.about(HOST, error))
    }

    /// Reports each error in the WireGuard configuration. They count as errors while the agent is not ready, and
    /// otherwise as warnings.
    fn warnings(&self, applied: &Applied<'_>) -> Vec<Condition> {
        let Some(wireguard) = &applied.config.wireguard else { return Vec::new() };
        if wireguard.errors.is_empty() {
            return Vec::new();
        }

        let is_blocking = self.unready(applied).is_some();
        let mut warnings = Vec::new();
        for error in &wireguard.errors {
            warnings.push(Code::InvalidConfiguration.about(HOST, error).error_if(is_blocking));
        }
        warnings
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let Some(wireguard) = &applied.config.wireguard else { return };
        let tunnels = wireguard.tunnels.iter().filter(|(vip, _)| is_selected(applied, **vip));
        status.wireguard =
            tunnels.map(|(_, tunnel)| tunnel_status(self, applied, tunnel)).collect();
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status::render(out, &status.wireguard, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        let fix = "compare the keys and endpoint in the Secret with `wg show` on the hub";

        let mut conditions = Vec::new();
        for TunnelStatus { name, error, .. } in &status.wireguard {
            if let Some(error) = error {
                conditions.push(Code::TunnelDown.condition(name, format!("{name}: {error}"), fix));
            }
        }
        conditions
    }

    /// Returns the task that removes a killed agent's WireGuard tunnels, and then the nftables rules that fence them.
    fn clean_up<'a>(instance: &'a str, links: &'a Links) -> Option<Cleanup<'a>> {
        let remove = async {
            let had_tunnels = Self::new(instance).clear(links).await?;
            let had_fence = remove_tunnel_fence(instance)?;
            Ok(had_tunnels || had_fence)
        };
        Some(("WireGuard tunnels", Box::pin(remove)))
    }
}

/// Whether the status request asks about a Service that has this VIP. A request without a selection asks about all.
fn is_selected(applied: &Applied<'_>, vip: IpAddr) -> bool {
    let Some(names) = applied.selection else { return true };
    let mut users = applied.config.services.values().filter(|service| service.vips.contains(&vip));
    users.any(|service| names.contains(&service.name.to_string()))
}

/// Builds the status of a WireGuard tunnel. It is `unused` if its address is not a VIP of this agent, and on `standby`
/// while this host does not own that VIP.
fn tunnel_status(driver: &Tunnels, applied: &Applied<'_>, tunnel: &Tunnel) -> TunnelStatus {
    let address = tunnel.vip.addr();
    let session = driver.session(&tunnel.name);
    let stats = session.and_then(|session| session.stats);
    let handshake_age = session.and_then(|session| session.liveness.handshake_age(Instant::now()));

    // A failure to set the tunnel up takes precedence over the error of a running one.
    let error = match driver.errors().find(|(vip, _)| **vip == address) {
        Some((_, error)) => Some(error.clone()),
        None => session.and_then(|session| session.error.clone()),
    };
    let state = if error.is_some() {
        "down"
    } else if !applied.config.vips.contains(&address) {
        "unused"
    } else if !applied.fence.is_tunnel_open(&address) {
        "standby"
    } else if handshake_age.is_none() {
        "connecting"
    } else {
        "up"
    };

    TunnelStatus {
        name: tunnel.name.clone(),
        address,
        endpoint: tunnel.endpoint,
        listen_port: tunnel.listen_port,
        state: state.to_owned(),
        handshake_seconds: handshake_age.map(|age| age.as_secs()),
        received_bytes: stats.map(|stats| stats.received),
        sent_bytes: stats.map(|stats| stats.sent),
        error,
    }
}
