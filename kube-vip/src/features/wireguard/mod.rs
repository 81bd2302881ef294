//! Driver: runs the WireGuard tunnels of the VIPs that this host owns.
//!
//! A device gets its peer last, when address, balancer and fence are in place: the handshake moves the hub's traffic
//! here at once, and one that the fence drops is repeated only after 5 s.

mod device;
mod feature;
mod kernel;
mod link;
mod liveness;
mod routes;
mod rules;
pub(crate) mod status;
mod userspace;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use tokio::time::Instant;
use tracing::{info, warn};

pub(crate) use self::device::PeerStats;
use self::liveness::Liveness;
#[cfg(feature = "testing")]
pub(crate) use self::userspace::parse_stats;
use super::interface::{Registration, register};
use crate::config::{LinkGroups, Tunnel, TunnelOptions};
use crate::features::events::ErrorEvents;
use crate::plan::{OwnedTunnel, TunnelDevice, WireGuardPlan};
use crate::view::Link;

pub(super) const REGISTRATION: Registration = register::<Tunnels>("wireguard");

/// A host that fails to set up a tunnel for this long abandons its VIP.
const SETUP_TIMEOUT: Duration = Duration::from_secs(5);
/// An abandoned VIP is left to other hosts until this long after the first failure.
const BACKOFF: Duration = Duration::from_secs(30);

/// The tunnels of one instance.
pub(crate) struct Tunnels {
    group: u32,
    /// By VIP.
    options: BTreeMap<IpAddr, TunnelOptions>,
    events: ErrorEvents,
    rules: rules::Rules,
    sessions: BTreeMap<String, Session>,
    failures: BTreeMap<IpAddr, Failure>,
    /// A routing table may have lost its routes.
    may_have_unused_routing_rules: bool,
}

/// Consecutive failures to set up a tunnel.
struct Failure {
    since: Instant,
    error: String,
    is_abandoned: bool,
}

/// A device that has its peer.
pub(crate) struct Session {
    config: Arc<Tunnel>,
    device: TunnelDevice,
    options: TunnelOptions,
    epoch: u64,
    liveness: Liveness,
    /// `None` if the device has not reported its peer.
    pub stats: Option<PeerStats>,
    /// Why the tunnel carries no traffic.
    pub error: Option<String>,
}

impl Tunnels {
    /// Creates the WireGuard driver for a kube-vip `instance`, without changing the host.
    pub(crate) fn new(instance: &str) -> Self {
        Self {
            group: LinkGroups::of(instance).wireguard(),
            options: BTreeMap::new(),
            events: ErrorEvents::new("NoLocalEndpoints", "Balance"),
            rules: rules::Rules::new(instance),
            sessions: BTreeMap::new(),
            failures: BTreeMap::new(),
            may_have_unused_routing_rules: false,
        }
    }

    /// Prepares the WireGuard devices for `plan`: disconnects outdated ones, creates missing ones, and writes the
    /// nftables rules. With `is_audit`, the periodic comparison with the kernel, also restores deleted rules.
    pub(crate) async fn build(&mut self, plan: &WireGuardPlan, is_audit: bool) {
        self.forget_old_failures(plan);
        self.disconnect_outdated(plan).await;

        for tunnel in plan.owned.values().filter(|tunnel| tunnel.device.is_none()) {
            let mtu = options_of(&self.options, &tunnel.config).mtu;
            if let Err(error) = link::set_up(&tunnel.config.name, self.group, mtu).await {
                self.record_failure(&tunnel.config, &error);
            }
        }

        let mut tunnels = Vec::new();
        for tunnel in plan.owned.values() {
            tunnels.push((tunnel.clone(), options_of(&self.options, &tunnel.config)));
        }
        self.rules.apply(&tunnels, is_audit);
    }

    /// Forgets each tunnel setup failure once it no longer matters.
    fn forget_old_failures(&mut self, plan: &WireGuardPlan) {
        self.failures.retain(|vip, failure| {
            if failure.is_abandoned {
                // This host has given the VIP up. Remember that until the backoff ends, or the host would take it back.
                let is_still_configured = plan.ports.contains_key(vip);
                is_still_configured && failure.since.elapsed() < BACKOFF
            } else {
                // This host is still trying, which it does only while it owns the VIP.
                plan.owned.values().any(|tunnel| tunnel.config.vip.addr() == *vip)
            }
        });
    }

    /// Ends the WireGuard sessions that no longer match the plan. It erases the keys and peers of their devices, and of
    /// the devices that the plan wants removed.
    async fn disconnect_outdated(&mut self, plan: &WireGuardPlan) {
        let ended_sessions = self.sessions.extract_if(.., |name, session| {
            let options = options_of(&self.options, &session.config);
            let is_current =
                plan.owned.get(name).is_some_and(|tunnel| session.matches(tunnel, options));
            !is_current
        });

        let mut devices = BTreeMap::new();
        for (name, session) in ended_sessions {
            devices.insert(name, session.device);
        }
        devices.extend(plan.stale.clone());
        self.may_have_unused_routing_rules |= !devices.is_empty();

        // Configuring a device without a tunnel erases its settings. Errors are ignored, because such a device is gone,
        // or will be removed or reconfigured.
        join_all(devices.iter().map(|(name, device)| device::configure(name, *device, None))).await;
    }

    /// Connects each planned tunnel whose device exists and has its address, and records the failures.
    ///
    /// `is_open` tells whether nftables lets a VIP's tunnel send, which is so only while this host owns the VIP. With
    /// `is_audit`, the periodic comparison with the kernel, running tunnels are repaired too.
    pub(crate) async fn connect(
        &mut self,
        plan: &WireGuardPlan,
        is_audit: bool,
        is_open: impl Fn(&IpAddr) -> bool,
    ) {
        for tunnel in plan.owned.values().filter(|tunnel| tunnel.has_address) {
            let Some(device) = tunnel.device else { continue };
            let vip = tunnel.config.vip.addr();
            match self.connect_one(tunnel, device, is_audit, is_open(&vip)).await {
                Ok(()) => {
                    self.failures.remove(&vip);
                }
                Err(error) => self.record_failure(&tunnel.config, &error),
            }
        }
    }

    /// Connects a WireGuard tunnel that is not running yet.
    ///
    /// A running tunnel is touched only with `is_audit`, the periodic comparison with the kernel. Its routes are then
    /// restored, and a device that has lost its peer is connected again.
    ///
    /// `is_fence_open` says whether nftables lets the tunnel send, which is so only while this host owns the VIP.
    async fn connect_one(
        &mut self,
        tunnel: &OwnedTunnel,
        device: TunnelDevice,
        is_audit: bool,
        is_fence_open: bool,
    ) -> anyhow::Result<()> {
        // The nftables rules restrict what may enter through a tunnel, so do not connect without them.
        self.rules.ensure_last_write_succeeded()?;
        let options = options_of(&self.options, &tunnel.config);

        if let Some(session) = self.sessions.get(&tunnel.config.name) {
            if !is_audit {
                return Ok(());
            }

            routes::add(&tunnel.config, options.mark, device.index).await?;
            // The device reports statistics only while it has its peer.
            let has_peer = session.stats.is_some();
            if has_peer {
                return Ok(());
            }
        }

        self.start_session(tunnel, device, options, is_fence_open).await
    }

    /// Sets up a WireGuard tunnel's device, routes and peer, which starts the handshake with the hub, and stores its
    /// session.
    ///
    /// It fails without changing anything if the hub's address is not resolved yet, or if nftables does not let the
    /// tunnel send yet (`is_fence_open`).
    async fn start_session(
        &mut self,
        tunnel: &OwnedTunnel,
        device: TunnelDevice,
        options: TunnelOptions,
        is_fence_open: bool,
    ) -> anyhow::Result<()> {
        let config = &tunnel.config;
        let endpoint = config.endpoint.context("peerEndpoint has not been resolved")?;
        ensure!(is_fence_open, "its lease has not reached nftables");

        rules::remove_rules_of_go_kube_vip(&config.name);
        link::set_up(&config.name, self.group, options.mtu).await?;
        routes::replace(config, options.mark, device.index).await?;
        device::configure(&config.name, device, Some((Arc::clone(config), options))).await?;

        // WireGuard silently ignores a peer that has the device's own public key, so check that the peer exists.
        let stats = device::stats(&config.name, device).await?;
        ensure!(stats.is_some(), "peerPublicKey belongs to privateKey; use the hub's public key");

        info!(tunnel = config.name, %endpoint, "connecting to the WireGuard hub");
        let session = Session {
            config: Arc::clone(config),
            device,
            options,
            epoch: tunnel.epoch,
            liveness: Liveness::new(options.keepalive, Instant::now()),
            stats,
            error: None,
        };
        self.sessions.insert(config.name.clone(), session);
        Ok(())
    }

    /// Records a failure to set up a tunnel. Once the failures have lasted longer than [`SETUP_TIMEOUT`], the tunnel is
    /// marked as abandoned, so that this host leaves its VIP to another.
    fn record_failure(&mut self, tunnel: &Tunnel, error: &anyhow::Error) {
        let vip = tunnel.vip.addr();
        let since = self.failures.get(&vip).map_or_else(Instant::now, |failure| failure.since);
        let error = format!("failed to set up WireGuard tunnel {}: {error:#}", tunnel.name);
        let is_abandoned = since.elapsed() > SETUP_TIMEOUT;
        self.failures.insert(vip, Failure { since, error, is_abandoned });
    }

    /// Removes these devices, and the routing rules of all former tunnels.
    ///
    /// # Errors
    /// The kernel refused.
    pub(crate) async fn retire(
        &mut self,
        stale: impl IntoIterator<Item = (&String, &TunnelDevice)>,
    ) -> anyhow::Result<()> {
        for (name, device) in stale {
            link::remove(name, *device).await?;
        }
        if self.may_have_unused_routing_rules {
            routes::remove_unused_rules().await?;
            self.may_have_unused_routing_rules = false;
        }
        Ok(())
    }

    /// Removes all of the instance's tunnels among `links`. Returns whether there were any.
    ///
    /// # Errors
    /// The kernel refused.
    pub(crate) async fn clear(&mut self, links: &BTreeMap<String, Link>) -> anyhow::Result<bool> {
        let mut stale = BTreeMap::new();
        for (name, link) in links {
            if link.group == self.group {
                stale.insert(name.clone(), TunnelDevice::of(link));
            }
        }
        let empty_plan = WireGuardPlan { stale, ..WireGuardPlan::default() };

        // Applying a plan without tunnels disconnects the devices and deletes the nftables tables, in an audit or not.
        let is_audit = true;
        self.build(&empty_plan, is_audit).await;

        // This deletes the devices and their routing rules.
        self.retire(&empty_plan.stale).await?;

        // A failure to delete the tables was only recorded. Return it.
        self.rules.ensure_last_write_succeeded()?;
        Ok(!empty_plan.stale.is_empty())
    }

    /// Reads handshakes and counters from the devices, and probes silent hubs.
    pub(crate) async fn poll(&mut self) {
        join_all(self.sessions.values_mut().map(Session::poll)).await;
    }

    /// A tunnel's session, if this host runs it.
    pub(crate) fn session(&self, name: &str) -> Option<&Session> {
        self.sessions.get(name)
    }

    /// Recent setup errors, by VIP.
    pub(crate) fn errors(&self) -> impl Iterator<Item = (&IpAddr, &String)> {
        self.failures.iter().map(|(vip, failure)| (vip, &failure.error))
    }

    /// The VIPs that another host should try.
    pub(crate) fn abandoned(&self) -> impl Iterator<Item = &IpAddr> {
        self.failures.iter().filter(|(_, failure)| failure.is_abandoned).map(|(vip, _)| vip)
    }
}

fn options_of(all: &BTreeMap<IpAddr, TunnelOptions>, tunnel: &Tunnel) -> TunnelOptions {
    all.get(&tunnel.vip.addr()).copied().unwrap_or_else(|| TunnelOptions::new(tunnel.listen_port))
}

impl Session {
    /// Whether this running session is still what the plan asks for: the same configuration, device and options, in the
    /// same period of ownership (`epoch`), with the VIP still assigned.
    fn matches(&self, tunnel: &OwnedTunnel, options: TunnelOptions) -> bool {
        tunnel.has_address
            && tunnel.config == self.config
            && tunnel.device == Some(self.device)
            && tunnel.epoch == self.epoch
            && options == self.options
    }

    /// Reads the device's counters, and fails if the tunnel is down. Forces a handshake if the tunnel's only peer, the
    /// hub, has been silent.
    async fn check(&mut self) -> anyhow::Result<()> {
        let Tunnel { name, peer: (host, port), .. } = &*self.config;

        // The result is `Ok(None)` if the device has no peer.
        let result = device::stats(name, self.device).await;
        self.stats = match &result {
            Ok(stats) => *stats,
            Err(_) => None,
        };
        let peer_stats = result?;
        let stats = peer_stats.context("another program has removed its peer")?;

        let now = Instant::now();
        self.liveness.observe(stats, now);
        let is_handshake_due = self.liveness.take_due_handshake(now);
        if is_handshake_due {
            device::renew_session(self.device, Arc::clone(&self.config), self.options.keepalive)
                .await?;
        }

        ensure!(
            !self.liveness.is_down(now),
            "no handshake with {host} port {port}; if the hub runs, check the keys on both sides, firewalls and the nodes' clocks"
        );
        Ok(())
    }

    /// Checks the tunnel, keeps the result in `self.error`, and logs it if it has changed.
    async fn poll(&mut self) {
        let error = self.check().await.err().map(|error| format!("{error:#}"));
        if error == self.error {
            return;
        }

        let name = &self.config.name;
        match &error {
            Some(error) => warn!("WireGuard tunnel {name} is down: {error}"),
            None => info!("WireGuard tunnel {name} is up"),
        }
        self.error = error;
    }
}
