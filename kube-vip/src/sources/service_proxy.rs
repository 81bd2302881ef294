//! Detects a service proxy on this node: kube-proxy, or a network plugin that replaces it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::saved::Part;
use kube_vip_kubernetes::services::api_cluster_ip;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

/// Where kube-proxy serves `/healthz`, unless its `healthzBindAddress` is set.
const KUBE_PROXY_HEALTH_ADDRESS: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 10256);

/// The timeout of each connection attempt or lookup.
const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(5);

/// After a boot, the proxy often starts just after the agent.
const FIRST_PAUSE: Duration = Duration::from_millis(200);

/// Returns a channel that becomes true once a service proxy, such as kube-proxy, is detected on this node. It then
/// stays true, because the proxy's rules outlive its restarts.
pub(crate) fn follow(server: Access) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        // The result is saved for restarts, because a proxy without a health port is detected only through the API
        // server, which may then be down.
        let saved = Part::optional(server.saved(), "service-proxy");
        let mut saved_result = saved.subscribe();

        // Wait until a proxy answers, or a positive result is restored from the previous run.
        tokio::select! {
            () = sender.closed() => return,
            () = detect(&server, &saved) => {}
            _ = saved_result.wait_for(|detected| *detected == Some(true)) => {}
        }
        sender.send_replace(true);
    });
    receiver
}

/// Looks for a service proxy on this node, with growing pauses, and returns once one answers. Stores the result in
/// `saved`.
async fn detect(server: &Access, saved: &Part<bool>) {
    let mut cached_cluster_ip = None;
    let mut pause = FIRST_PAUSE;
    loop {
        if let Some(address) = find_proxy_address(server, &mut cached_cluster_ip).await {
            info!(
                %address,
                "service proxy detected; it handles UDP from this node, and ports whose Pods \
                 kube-vip cannot reach directly"
            );
            saved.set(true);
            return;
        }
        // Save a negative result only after a complete search, which includes looking up the API server's cluster IP.
        if cached_cluster_ip.is_some() {
            saved.set(false);
        }

        sleep(pause).await;
        pause = MAX_PAUSE.min(pause + pause / 4);
    }
}

/// Detects a service proxy by connecting to two addresses, and returns the first that accepts. One is kube-proxy's
/// health port. The other is the API server's cluster IP, which only a service proxy makes reachable.
///
/// `cached_cluster_ip` is `None` until a lookup has completed, and `Some(None)` if that has found no cluster IP.
async fn find_proxy_address(
    server: &Access,
    cached_cluster_ip: &mut Option<Option<SocketAddr>>,
) -> Option<SocketAddr> {
    if accepts_connection(KUBE_PROXY_HEALTH_ADDRESS).await {
        return Some(KUBE_PROXY_HEALTH_ADDRESS);
    }

    if cached_cluster_ip.is_none() {
        // The lookup gives a nested `Option` like the cache's. A failure or a timeout leaves `None`, to be retried.
        *cached_cluster_ip = timeout(TIMEOUT, api_cluster_ip(server)).await.ok().flatten();
    }
    let cluster_ip = cached_cluster_ip.flatten()?;
    accepts_connection(cluster_ip).await.then_some(cluster_ip)
}

/// Whether a server at `address` accepts a TCP connection within [`TIMEOUT`].
async fn accepts_connection(address: SocketAddr) -> bool {
    let Ok(Ok(stream)) = timeout(TIMEOUT, TcpStream::connect(address)).await else { return false };
    // If the ephemeral range includes the port, a socket can connect to itself (RFC 9293 §3.5, simultaneous open).
    stream.local_addr().is_ok_and(|local| local != address)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::namespace::{in_namespace, sysctl};

    #[test]
    #[ignore = "needs root"]
    fn a_connection_to_itself_is_no_service_proxy() {
        in_namespace(|| async {
            sysctl("net/ipv4/ip_local_port_range", "10256 10256");
            assert!(!accepts_connection(KUBE_PROXY_HEALTH_ADDRESS).await);
        });
    }
}
