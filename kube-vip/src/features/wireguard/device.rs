//! One interface to kernel and userspace devices.

use std::sync::Arc;

use anyhow::Context as _;
use tokio::task::spawn_blocking;

use super::{kernel, userspace};
use crate::config::{Tunnel, TunnelKey, TunnelOptions};
use crate::plan::TunnelDevice;

/// What a device reports about its peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerStats {
    /// Unix time; zero before the first.
    pub(super) handshake: u64,
    /// Bytes from the hub.
    pub received: u64,
    /// Bytes to the hub.
    pub sent: u64,
}

/// Replaces the private key, listen port and peer of a WireGuard device, in the kernel or in user space, with those of
/// `tunnel`. That starts a handshake. If `tunnel` is `None`, they are erased.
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

/// Forces a new handshake with the peer, without losing a packet.
///
/// It sets a wrong private key with keepalives off, and then the real key with keepalives on. Changing the key discards
/// the session's keys for sending, but not those for receiving (Linux drivers/net/wireguard/noise.c,
/// `wg_noise_expire_current_peer_keypairs`). Turning keepalives on sends one at once, which needs a handshake.
pub(super) async fn renew_session(
    device: TunnelDevice,
    tunnel: Arc<Tunnel>,
    keepalive: u16,
) -> anyhow::Result<()> {
    const KEEPALIVES_OFF: u16 = 0;

    let peer = tunnel.peer_public_key;
    let expire_session = (different_key(tunnel.private_key), KEEPALIVES_OFF);
    let start_handshake = (tunnel.private_key, keepalive);
    for (key, keepalive) in [expire_session, start_handshake] {
        let result = if device.is_userspace {
            userspace::set_key(&tunnel.name, key, peer, keepalive).await
        } else {
            spawn_blocking(move || kernel::set_key(device.index, key, peer, keepalive)).await?
        };
        result.context("cannot start a handshake")?;
    }
    Ok(())
}

/// Returns some other private key, by flipping a bit in the middle. Curve25519 ignores certain bits of the first and
/// last byte.
fn different_key(TunnelKey(mut bytes): TunnelKey) -> TunnelKey {
    bytes[16] ^= 1;
    TunnelKey(bytes)
}

/// Reads the handshake time and byte counters of a WireGuard device's peer. Returns `None` if the device has no peer.
pub(super) async fn stats(name: &str, device: TunnelDevice) -> anyhow::Result<Option<PeerStats>> {
    let result = if device.is_userspace {
        userspace::stats(name).await
    } else {
        spawn_blocking(move || kernel::stats(device.index)).await?
    };
    result.context("cannot query the device")
}
