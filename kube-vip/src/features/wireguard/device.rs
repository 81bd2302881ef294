//! One interface to kernel and userspace devices.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use tokio::task::spawn_blocking;

use super::{kernel, userspace};
use crate::config::{Tunnel, TunnelOptions};
use crate::plan::TunnelDevice;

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
    /// The time since the last handshake, by the wall clock.
    pub fn handshake_age(&self) -> Option<Duration> {
        if self.handshake == 0 {
            return None;
        }
        let now = UNIX_EPOCH.elapsed().ok()?;
        Some(now.saturating_sub(Duration::from_secs(self.handshake)))
    }
}

/// Replaces a device's key, port and peer, which starts a handshake. `None` erases them.
pub(super) async fn configure(
    name: &str,
    device: TunnelDevice,
    tunnel: Option<(Arc<Tunnel>, TunnelOptions)>,
) -> anyhow::Result<()> {
    let port = tunnel.as_ref().map_or(0, |(tunnel, _)| tunnel.listen_port);
    let result = if device.is_userspace {
        userspace::configure(name, tunnel.as_ref()).await
    } else {
        spawn_blocking(move || kernel::configure(device.index, tunnel.as_ref())).await?
    };
    result.with_context(|| format!("cannot configure the device for listenPort {port}"))
}

/// Forces a handshake without losing a packet. A change of the private key expires only the keys for sending (Linux
/// drivers/net/wireguard/noise.c, `wg_noise_expire_current_peer_keypairs`), and enabling keepalives sends one.
pub(super) async fn renew_session(
    device: TunnelDevice,
    tunnel: Arc<Tunnel>,
    keepalive: u16,
) -> anyhow::Result<()> {
    // Any other key will do. This bit is one that Curve25519's clamping does not overwrite.
    let mut other_key = tunnel.private_key;
    other_key.0[16] ^= 1;
    let peer = tunnel.peer_public_key;

    for (key, keepalive) in [(other_key, 0), (tunnel.private_key, keepalive)] {
        let result = if device.is_userspace {
            userspace::set_key(&tunnel.name, key, peer, keepalive).await
        } else {
            spawn_blocking(move || kernel::set_key(device.index, key, peer, keepalive)).await?
        };
        result.context("cannot start a handshake")?;
    }
    Ok(())
}

/// `None` if the device has no peer.
pub(super) async fn stats(name: &str, device: TunnelDevice) -> anyhow::Result<Option<PeerStats>> {
    let result = if device.is_userspace {
        userspace::stats(name).await
    } else {
        spawn_blocking(move || kernel::stats(device.index)).await?
    };
    result.context("cannot query the device")
}
