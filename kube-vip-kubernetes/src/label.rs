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

use crate::client::{Access, Occasional};
use crate::error::LastError;
use crate::objects::Node;

/// Its key.
pub const HAS_IP: &str = "kube-vip.io/has-ip";

/// After a try that has failed.
const RETRY: Duration = Duration::from_secs(5);

/// The label on this host's Node, kept as it should be.
#[derive(Debug)]
pub struct Label {
    wanted: watch::Sender<Option<IpAddr>>,
    task: JoinHandle<()>,
}

impl Label {
    /// For the Node of this name. What an agent before this one has left there goes at once.
    pub fn start(server: Access, node: &str) -> Self {
        let (wanted, asked) = watch::channel(None);
        let server = Occasional::new(server);
        let writer = Writer { server, node: node.to_owned(), last_error: LastError::default() };
        Self { wanted, task: tokio::spawn(writer.run(asked)) }
    }

    /// This host owns that address, or none.
    pub fn set(&self, address: Option<IpAddr>) {
        self.wanted.send_if_modified(|old| std::mem::replace(old, address) != address);
    }

    /// Takes the label away, and ends when that is done or after `patience`.
    pub async fn stop(self, patience: Duration) {
        self.set(None);
        let Self { wanted, mut task } = self;
        drop(wanted);
        if timeout(patience, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: Occasional,
    node: String,
    last_error: LastError,
}

impl Writer {
    async fn run(mut self, mut asked: watch::Receiver<Option<IpAddr>>) {
        loop {
            let address = *asked.borrow_and_update();
            let result = self.write(address, &asked).await;
            let failed = result.is_err();
            self.log(result.err());
            if failed {
                self.server.renew();
                tokio::select! {
                    () = sleep(RETRY) => {}
                    Ok(()) = asked.changed() => {}
                }
            } else if asked.changed().await.is_err() {
                return;
            }
        }
    }

    async fn write(
        &mut self,
        address: Option<IpAddr>,
        asked: &watch::Receiver<Option<IpAddr>>,
    ) -> kube::Result<()> {
        let api: Api<Node> = Api::all(self.server.client().await?);
        let value = address.map(value);
        let patch = json!({ "metadata": { "labels": { HAS_IP: value } } });
        api.patch(&self.node, &PatchParams::default(), &Patch::Merge(patch)).await?;
        let Some(value) = value else { return Ok(()) };
        // A host that was lost could not take its label away.
        let with = ListParams::default().labels(&format!("{HAS_IP}={value}"));
        for other in api.list(&with).await? {
            let name = other.name_any();
            // By then another host may own the address, and its label is right.
            if name == self.node || asked.has_changed().unwrap_or(true) {
                continue;
            }
            // Refused if the Node has changed since it was listed.
            let version = other.metadata.resource_version;
            let labels = json!({ HAS_IP: null });
            let patch = json!({ "metadata": { "labels": labels, "resourceVersion": version } });
            match api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Ok(_) => info!("the label {HAS_IP} was left on node {name}, and is gone"),
                Err(kube::Error::Api(status)) if [404, 409].contains(&status.code) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn log(&mut self, error: Option<kube::Error>) {
        let trouble = error.map(|error| match error {
            kube::Error::Api(status) if status.code == 403 => format!(
                "this needs the verbs list and patch for nodes, which `kube-vip manifest rbac` \
                 grants ({})",
                status.message
            ),
            error => error.to_string(),
        });
        self.last_error.note(
            trouble,
            |trouble| warn!("the label {HAS_IP} may be wrong: {trouble}"),
            || info!("the label {HAS_IP} is right again"),
        );
    }
}

/// Labels have no colons: an IPv6 address is written as its 32 digits, as the Go program does.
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
    fn an_address_of_either_family_is_a_legal_value() {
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
