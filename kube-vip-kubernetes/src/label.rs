//! The label on the Node that owns a virtual IP.

use std::net::IpAddr;
use std::time::Duration;

use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::client::{Access, LazyClient};
use crate::error::LastError;
use crate::objects::Node;

/// The label key.
pub const HAS_IP: &str = "kube-vip.io/has-ip";

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// A handle to the task that maintains the label on this host's Node.
#[derive(Debug)]
pub struct Label {
    wanted: watch::Sender<Option<IpAddr>>,
    task: JoinHandle<()>,
}

impl Label {
    /// Starts the task, which first removes any label left by a previous agent.
    pub fn start(server: Access, node: &str) -> Self {
        let (wanted, updates) = watch::channel(None);
        let server = LazyClient::new(server);
        let writer = Writer { server, node: node.to_owned(), last_error: LastError::default() };
        Self { wanted, task: tokio::spawn(writer.run(updates)) }
    }

    /// Sets the label to the VIP that this host owns; `None` removes it.
    pub fn set(&self, address: Option<IpAddr>) {
        self.wanted.send_if_modified(|old| std::mem::replace(old, address) != address);
    }

    /// Removes the label, waiting at most `time_limit`.
    pub async fn stop(self, time_limit: Duration) {
        self.set(None);
        let Self { wanted, mut task } = self;
        drop(wanted);
        if timeout(time_limit, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: LazyClient,
    node: String,
    last_error: LastError,
}

impl Writer {
    /// Writes each change of the label and retries failures, until the last value is written and
    /// the sender is gone.
    async fn run(mut self, mut updates: watch::Receiver<Option<IpAddr>>) {
        loop {
            let address = *updates.borrow_and_update();
            let result = self.write(address, &updates).await;
            let failed = result.is_err();
            self.log_result(result.err());

            if failed {
                // Drop the API client, so that the retry builds a new one.
                self.server.renew();
                tokio::select! {
                    () = sleep(RETRY_INTERVAL) => {}
                    Ok(()) = updates.changed() => {}
                }
            } else if updates.changed().await.is_err() {
                return;
            }
        }
    }

    /// Labels this host's Node with `address`, and then removes the same label from other Nodes.
    /// `None` only removes this Node's label.
    async fn write(
        &mut self,
        address: Option<IpAddr>,
        updates: &watch::Receiver<Option<IpAddr>>,
    ) -> kube::Result<()> {
        let api: Api<Node> = Api::all(self.server.client().await?);
        let value = address.map(value);
        let patch = json!({ "metadata": { "labels": { HAS_IP: value } } });
        api.patch(&self.node, &PatchParams::default(), &Patch::Merge(patch)).await?;

        let Some(value) = value else { return Ok(()) };
        self.remove_stale_labels(&api, &value, updates).await
    }

    /// Removes the label with this `value` from all other Nodes, since a failed host cannot remove its own. Removes no
    /// more once `updates` has a new address for this host.
    async fn remove_stale_labels(
        &self,
        api: &Api<Node>,
        value: &str,
        updates: &watch::Receiver<Option<IpAddr>>,
    ) -> kube::Result<()> {
        let labelled = ListParams::default().labels(&format!("{HAS_IP}={value}"));
        for other in api.list(&labelled).await? {
            let name = other.name_any();
            // If ownership has changed meanwhile, the other Node's label may be correct.
            let may_have_lost_address = updates.has_changed().unwrap_or(true);
            if name == self.node || may_have_lost_address {
                continue;
            }

            // With this version, the patch fails with a conflict (409) if the Node has changed since it was listed.
            let version = other.metadata.resource_version;
            let labels = json!({ HAS_IP: null });
            let patch = json!({ "metadata": { "labels": labels, "resourceVersion": version } });
            match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => info!(node = %name, "removed stale label {HAS_IP}"),
                Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Logs a new error of a label update, or the first success (`None`) after an error.
    fn log_result(&mut self, error: Option<kube::Error>) {
        let error = error.map(|error| match error {
            kube::Error::Api(status) if status.code == 403 => format!(
                "missing RBAC verbs list and patch for nodes, which `kube-vip manifest rbac` \
                 grants ({})",
                status.message
            ),
            error => error.to_string(),
        });

        self.last_error.note(
            error,
            |error| warn!(%error, "failed to update the Node label {HAS_IP}"),
            || info!("updated the Node label {HAS_IP}"),
        );
    }
}

/// Label values cannot contain colons, so IPv6 is written as 32 hex digits, as in Go kube-vip.
pub(crate) fn value(address: IpAddr) -> String {
    match address {
        IpAddr::V4(v4) => v4.to_string(),
        IpAddr::V6(v6) => format!("{:032x}", v6.to_bits()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv4_and_ipv6_addresses_become_valid_label_values() {
        let cases = [
            ("192.168.0.40", "192.168.0.40"),
            ("fd77::100", "fd770000000000000000000000000100"),
            ("::1", "00000000000000000000000000000001"),
        ];
        for (address, expected) in cases {
            assert_eq!(value(address.parse().unwrap()), expected);
        }
    }
}
