//! Looks up the API server's cluster IP.

use std::net::SocketAddr;

use http::Request;
use serde_json::Value;

use crate::client::Access;

const PATH: &str = "/api/v1/namespaces/default/services/kubernetes";

/// The cluster IP and port of the Service `default/kubernetes`. `None` if the API server is unreachable; `Some(None)`
/// if the Service is missing or forbidden.
pub async fn api_cluster_ip(server: &Access) -> Option<Option<SocketAddr>> {
    // `look` loads the current client configuration.
    let config = server.look().await.ok()?;
    let client = server.client(config).ok()?;
    let request = Request::get(PATH).body(Vec::new()).ok()?;

    match client.request::<Value>(request).await {
        Ok(service) => Some(address(&service["spec"])),
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => Some(None),
        Err(_) => None,
    }
}

fn address(spec: &Value) -> Option<SocketAddr> {
    let port = spec["ports"][0]["port"].as_u64()?.try_into().ok()?;
    Some(SocketAddr::new(spec["clusterIP"].as_str()?.parse().ok()?, port))
}
