//! What an agent may not know, for want of rights.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::Api;
use kube::api::ListParams;
use tokio::time::{Instant, sleep};

use crate::client::{Access, Occasional};
use crate::error;

/// Between two looks.
const AGAIN: Duration = Duration::from_millis(500);

/// Waits until the API server has refused for so long to list Nodes. Rights for one namespace cannot grant it.
pub async fn without_nodes(server: &Access, long: Duration) {
    let (mut server, mut since) = (Occasional::new(server.clone()), None);
    loop {
        let found = match server.client().await {
            Ok(client) => {
                Api::<Node>::all(client).list(&ListParams::default().limit(1)).await.map(drop)
            }
            Err(error) => Err(error),
        };
        server.renew();
        match found {
            // Whoever follows them gets them too.
            Ok(()) => return std::future::pending().await,
            Err(error) if error::is_forbidden(&error) => {
                if since.get_or_insert_with(Instant::now).elapsed() >= long {
                    return;
                }
            }
            Err(_) => since = None,
        }
        sleep(AGAIN).await;
    }
}
