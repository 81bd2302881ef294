//! Maintains the Node annotation that tells other agents how to reach this one.

use std::time::Duration;

use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::client::{Access, LazyClient};
use crate::error;
use crate::nodes::Nodes;
use crate::objects::Node;

/// The annotation key for control-plane agents.
pub const PEER: &str = "kube-vip.io/peer";

/// The annotation key for Service agents, which may share a node with a control-plane agent.
pub const SERVICES_PEER: &str = "kube-vip.io/services-peer";

pub(crate) const KEYS: [&str; 2] = [PEER, SERVICES_PEER];

/// First retry delay. It doubles after each denial, since missing RBAC permissions tend to stay missing.
const MIN_BACKOFF: Duration = Duration::from_secs(5);

const MAX_BACKOFF: Duration = Duration::from_secs(300);

/// How long to wait for a write to appear in the Node watch.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// The annotation on this host's Node. It is rewritten whenever the Node shows a different value.
#[derive(Debug)]
pub struct Annotation {
    text: watch::Sender<String>,
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Annotation {
    /// Spawns a task that keeps the annotation `key` of the Node `node` set to `text`. It starts
    /// writing once the Node appears in `nodes`, and reports failures in `last_error`.
    pub fn start(
        server: Access,
        node: &str,
        (key, text): (&'static str, &str),
        nodes: watch::Receiver<Option<Nodes>>,
        last_error: watch::Sender<Option<String>>,
    ) -> Self {
        let (end, ended) = oneshot::channel();
        let text = watch::Sender::new(text.to_owned());
        // Several installations of kube-vip can share a cluster. Each writes its own variant of `SERVICES_PEER`.
        let written_key = match key {
            SERVICES_PEER => server.installation().peer_annotation(),
            _ => key.to_owned(),
        };

        let writer = Writer {
            written_key,
            server: LazyClient::new(server),
            node: node.to_owned(),
            key,
            text: text.subscribe(),
            nodes,
            last_error,
        };
        Self { text, end, task: tokio::spawn(writer.run(ended)) }
    }

    /// Replaces the text.
    pub fn set(&self, text: String) {
        self.text.send_replace(text);
    }

    /// Removes the annotation, waiting at most `time_limit`.
    pub async fn stop(self, time_limit: Duration) {
        let Self { end, mut task, .. } = self;
        let _ = end.send(());
        if timeout(time_limit, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: LazyClient,
    node: String,
    key: &'static str,
    /// A named installation's own key, which its cache of Nodes shows as `key`.
    written_key: String,
    text: watch::Receiver<String>,
    nodes: watch::Receiver<Option<Nodes>>,
    last_error: watch::Sender<Option<String>>,
}

impl Writer {
    /// Maintains the annotation until `ended` completes, and then removes it if it still has this agent's text. If the
    /// Node watch ends first, the annotation is left alone.
    async fn run(mut self, ended: oneshot::Receiver<()>) {
        tokio::select! {
            () = self.maintain() => return,
            _ = ended => {}
        }
        // `None` means that this host's Node is unknown.
        if self.check_published() == Some(true) {
            let _ = self.write(None).await;
        }
    }

    /// Rewrites the annotation whenever it is missing or different, until the Node watch ends.
    /// Retries a failed write, with exponential backoff while RBAC denies it.
    async fn maintain(&mut self) {
        let mut backoff = MIN_BACKOFF;
        loop {
            let is_outdated = self.check_published() == Some(false);
            if !is_outdated {
                tokio::select! {
                    changed = self.nodes.changed() => if changed.is_err() { return },
                    Ok(()) = self.text.changed() => {}
                }
                continue;
            }

            let text = self.text.borrow().clone();
            let result = self.write(Some(&text)).await;
            let failed = result.is_err();
            let is_forbidden = result.as_ref().is_err_and(error::is_forbidden);
            self.report_result(result.err().map(|error| error::of_request(&error)));

            if failed {
                // The retry uses a new client, with reloaded credentials.
                self.server.renew();
                sleep(backoff).await;
                backoff = if is_forbidden { (backoff * 2).min(MAX_BACKOFF) } else { MIN_BACKOFF };
                continue;
            }

            backoff = MIN_BACKOFF;
            // The annotation looks outdated until the watch shows the write.
            let _ = timeout(CONFIRM_TIMEOUT, self.wait_until_shown(&text)).await;
        }
    }

    /// Waits until the Node watch shows the `written` text in the annotation. Also returns if the desired text changes
    /// meanwhile, or if this host's Node is unknown (`check_published` returns `None`).
    async fn wait_until_shown(&mut self, written: &str) {
        while self.check_published() == Some(false) && *self.text.borrow() == written {
            if self.nodes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Whether this host's Node has the annotation with the current text; `None` if the Node is unknown. Marks the
    /// watched Nodes as seen.
    fn check_published(&mut self) -> Option<bool> {
        let nodes = self.nodes.borrow_and_update();
        let own_node = nodes.as_ref()?.get(&self.node)?;
        let annotations = &own_node.peers;
        Some(annotations.get(self.key) == Some(&*self.text.borrow()))
    }

    /// Sets the annotation on the Node to `text`, or removes it if `text` is `None`.
    async fn write(&mut self, text: Option<&str>) -> kube::Result<()> {
        let api: Api<Node> = Api::all(self.server.client().await?);
        let patch = json!({ "metadata": { "annotations": { (&self.written_key): text } } });
        api.patch(&self.node, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    /// Publishes the `error` of a write in `last_error`, where `None` means success. Logs an error that differs from
    /// the previous one, and the first success after an error.
    fn report_result(&self, error: Option<String>) {
        let notice = error.as_ref().map(|error| {
            format!(
                "failed to annotate this Node: {error}; peers find this agent once the API server accepts that"
            )
        });
        let previous_notice = self.last_error.send_replace(notice);

        match error {
            Some(error) if previous_notice != *self.last_error.borrow() => {
                warn!(%error, "failed to annotate this Node; peers that do not know this agent yet cannot discover it");
            }
            None if previous_notice.is_some() => info!("annotated this Node for peer discovery"),
            _ => {}
        }
    }
}
