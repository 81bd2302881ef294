//! Whether a service proxy runs on this node: kube-proxy, or a network plugin that replaces it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::services::api_cluster_ip;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

/// Where kube-proxy serves `/healthz`, unless its `healthzBindAddress` is set.
const HEALTH: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 10256);

/// Between two looks, and the time for one.
const PERIOD: Duration = Duration::from_secs(5);

/// Turns true when one has been seen, and stays so: its rules outlive its restarts.
pub fn follow(server: Access) -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        let mut api = None;
        while !sender.is_closed() {
            if let Some(address) = answering(&server, &mut api).await {
                info!(
                    "a service proxy answers at {address}: it gets UDP from this node, and ports with Pods that kube-vip cannot reach directly"
                );
                sender.send_replace(true);
                return;
            }
            sleep(PERIOD).await;
        }
    });
    receiver
}

/// Only a service proxy makes a cluster IP answer. `api` keeps what the API server has said of its own.
async fn answering(server: &Access, api: &mut Option<Option<SocketAddr>>) -> Option<SocketAddr> {
    if accepts(HEALTH).await {
        return Some(HEALTH);
    }
    if api.is_none() {
        *api = timeout(PERIOD, api_cluster_ip(server)).await.ok().flatten();
    }
    let address = api.flatten()?;
    accepts(address).await.then_some(address)
}

async fn accepts(address: SocketAddr) -> bool {
    matches!(timeout(PERIOD, TcpStream::connect(address)).await, Ok(Ok(_)))
}
