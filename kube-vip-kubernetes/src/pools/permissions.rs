//! Detects missing RBAC permissions.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::ListParams;
use tokio::time::{Instant, sleep};

use crate::client::{Access, LazyClient};
use crate::error;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Waits until it is clear that RBAC forbids listing Nodes, as it does with a namespaced Role. For that, every attempt
/// must have been denied for `duration`. Never returns if a list succeeds.
pub async fn without_nodes(server: &Access, duration: Duration) {
    let mut server = LazyClient::new(server.clone());
    let mut forbidden_since = None;
    loop {
        let result = match server.client().await {
            Ok(client) => {
                Api::<Node>::all(client).list(&ListParams::default().limit(1)).await.map(drop)
            }
            Err(error) => Err(error),
        };
        // Each attempt uses a new client, with reloaded credentials.
        server.renew();

        match result {
            Ok(()) => return std::future::pending().await,
            Err(error) if error::is_forbidden(&error) => {
                if forbidden_since.get_or_insert_with(Instant::now).elapsed() >= duration {
                    return;
                }
            }
            Err(_) => forbidden_since = None,
        }
        sleep(POLL_INTERVAL).await;
    }
}
