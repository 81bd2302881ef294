//! One interface to kernel and userspace devices.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use tokio::task::spawn_blocking;

use super::{kernel, userspace};
use crate::config::Tunnel;
use crate::plan::TunnelDevice;

/// Seconds between keepalives, as in Go kube-vip.
pub(super) const KEEPALIVE: u16 = 5;

/// What a device reports about its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerStats {
    /// Unix time; zero before the first.
    pub(super) handshake: u64,
    /// Bytes from the hub.
    pub received: u64,
    /// Bytes to the hub.
    pub sent: u64,
}

impl PeerStats {
    /// The time since the last handshake.
    pub fn handshake_age(&self) -> Option<Duration> {
        let now = UNIX_EPOCH.elapsed().ok().filter(|_| self.handshake != 0)?;
        Some(now.saturating_sub(Duration::from_secs(self.handshake)))
    }
}

/// Replaces a device's key, port and peer, which starts a handshake. `None` erases them.
pub(super) async fn configure(
    name: &str,
    device: TunnelDevice,
    tunnel: Option<Arc<Tunnel>>,
) -> anyhow::Result<()> {
    let port = tunnel.as_ref().map_or(0, |it| it.listen_port);
    let result = match device.is_userspace {
        true => userspace::configure(name, tunnel.as_deref()).await,
        false => spawn_blocking(move || kernel::configure(device.index, tunnel.as_deref())).await?,
    };
    result.with_context(|| format!("cannot configure the device for listenPort {port}"))
}

/// `None` if the device has no peer.
pub(super) async fn stats(name: &str, device: TunnelDevice) -> anyhow::Result<Option<PeerStats>> {
    let result = match device.is_userspace {
        true => userspace::stats(name).await,
        false => spawn_blocking(move || kernel::stats(device.index)).await?,
    };
    result.context("cannot query the device")
}
