//! Checks of the source address that a server sees.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::{Connection, Host, Services, ask_by_datagram, eventually};

impl Host {
    /// Waits until the lab server at `target` sees this host's TCP and UDP come from `source`. Returns a connection.
    pub fn expect_source(&self, target: SocketAddr, source: IpAddr) -> Result<Connection> {
        eventually(
            Duration::from_secs(30),
            &format!("{} seen as {source} at {target}", self.name()),
            || {
                let mut connection =
                    Connection::open_from(self, target, None, Duration::from_secs(2))?;
                for who in [connection.who()?, ask_by_datagram(self, target, 0)?] {
                    ensure!(who.client.ip() == source, "seen as {}", who.client);
                }
                Ok(connection)
            },
        )
    }
}

impl Services {
    /// The namespace of a running Pod.
    pub fn pod_host(&self, name: &str) -> Result<Host> {
        Ok(self
            .pods()
            .iter()
            .find(|it| it.name() == name)
            .with_context(|| format!("no Pod {name}"))?
            .host()
            .clone())
    }

    /// Sets a Service's annotations, without their prefix.
    pub fn annotate(&self, service: &str, annotations: &[(&str, &str)]) -> Result<()> {
        let all: serde_json::Value =
            annotations.iter().map(|(key, value)| (format!("kube-vip.io/{key}"), *value)).collect();
        self.admin.merge(
            &format!("/api/v1/namespaces/default/services/{service}"),
            &serde_json::json!({ "metadata": { "annotations": all } }),
        )
    }
}
