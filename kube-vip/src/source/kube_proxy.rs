//! Whether kube-proxy runs on this node.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::info;

/// Where it serves `/healthz`, unless its `healthzBindAddress` is set.
const HEALTH: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 10256);

/// Between two looks, and the time for one.
const PERIOD: Duration = Duration::from_secs(5);

/// Turns true when it has been seen, and stays so: its rules outlive its restarts.
pub fn follow() -> watch::Receiver<bool> {
    let (sender, receiver) = watch::channel(false);
    tokio::spawn(async move {
        while !sender.is_closed() {
            if let Ok(Ok(_)) = timeout(PERIOD, TcpStream::connect(HEALTH)).await {
                info!("kube-proxy runs here: UDP of this node's Pods and processes is left to it");
                sender.send_replace(true);
                return;
            }
            sleep(PERIOD).await;
        }
    });
    receiver
}
