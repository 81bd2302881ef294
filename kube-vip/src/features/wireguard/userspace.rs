//! Configures a device like wireguard-go's through WireGuard's cross-platform text protocol.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::device::PeerStats;
use crate::config::{Tunnel, TunnelKey, TunnelOptions};

/// The main loop waits for the reply.
const TIMEOUT: Duration = Duration::from_millis(500);
const MAX_REPLY: u64 = 1 << 20;

pub(super) fn socket(name: &str) -> String {
    format!("/var/run/wireguard/{name}.sock")
}

/// Replaces the private key, listen port and peer of the userspace WireGuard device `name` with those of `tunnel`. If
/// that is `None`, they are erased.
pub(super) async fn configure(
    name: &str,
    tunnel: Option<&(Arc<Tunnel>, TunnelOptions)>,
) -> io::Result<()> {
    let private_key = tunnel.map_or(TunnelKey([0; 32]), |(tunnel, _)| tunnel.private_key);
    let listen_port = tunnel.map_or(0, |(tunnel, _)| tunnel.listen_port);
    let mut lines = vec![
        "set=1\nreplace_peers=true".to_owned(),
        format!("fwmark={}", Tunnel::MARK),
        format!("private_key={}", hex(private_key)),
        format!("listen_port={listen_port}"),
    ];

    if let Some((tunnel, options)) = tunnel {
        lines.push(format!("public_key={}", hex(tunnel.peer_public_key)));
        if let Some(endpoint) = tunnel.endpoint {
            lines.push(format!("endpoint={endpoint}"));
        }
        for network in &tunnel.allowed_ips {
            lines.push(format!("allowed_ip={network}"));
        }
        if let Some(key) = options.preshared_key {
            lines.push(format!("preshared_key={}", hex(key)));
        }
        lines.push(format!("persistent_keepalive_interval={}", options.keepalive));
    }
    request(name, &lines.join("\n")).await.map(drop)
}

/// Sets the private `key` of the userspace WireGuard device `name`, and the `keepalive` interval of its `peer` in
/// seconds. The other settings stay.
pub(super) async fn set_key(
    name: &str,
    key: TunnelKey,
    peer: TunnelKey,
    keepalive: u16,
) -> io::Result<()> {
    let key = hex(key);
    let peer = hex(peer);
    let text = format!(
        "set=1\nprivate_key={key}\npublic_key={peer}\npersistent_keepalive_interval={keepalive}"
    );
    request(name, &text).await.map(drop)
}

fn hex(key: TunnelKey) -> String {
    key.0.map(|byte| format!("{byte:02x}")).concat()
}

pub(super) async fn stats(name: &str) -> io::Result<Option<PeerStats>> {
    Ok(parse_stats(&request(name, "get=1").await?))
}

/// Reads the peer's handshake time and byte counters from a userspace device's `key=value` reply. Returns `None` if the
/// device has no peer.
pub(crate) fn parse_stats(reply: &str) -> Option<PeerStats> {
    // Only a peer has a public key in the reply.
    value(reply, "public_key")?;

    let number = |key| value(reply, key).and_then(|text| text.parse().ok()).unwrap_or(0);
    Some(PeerStats {
        handshake: number("last_handshake_time_sec"),
        received: number("rx_bytes"),
        sent: number("tx_bytes"),
    })
}

fn value<'a>(reply: &'a str, key: &str) -> Option<&'a str> {
    reply.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
}

/// Sends a command to the control socket of the userspace WireGuard device `name`, and returns the reply if its `errno`
/// is 0. It fails if that takes longer than [`TIMEOUT`].
async fn request(name: &str, text: &str) -> io::Result<String> {
    let mut reply = String::new();
    let exchange = async {
        let mut stream = UnixStream::connect(socket(name)).await?;
        stream.write_all(format!("{text}\n\n").as_bytes()).await?;
        stream.shutdown().await?;
        stream.take(MAX_REPLY).read_to_string(&mut reply).await
    };
    timeout(TIMEOUT, exchange).await??;

    match value(&reply, "errno").and_then(|text| text.parse::<i32>().ok()) {
        Some(0) => Ok(reply),
        Some(errno) => Err(io::Error::from_raw_os_error(errno.saturating_abs())),
        None => Err(io::ErrorKind::InvalidData.into()),
    }
}
