//! The annotation on this host's Node by which the agents on other nodes know how to speak to this one.

use std::time::Duration;

use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::client::{Access, Occasional};
use crate::error;
use crate::nodes::Nodes;
use crate::objects::Node;

/// The key of agents that hold a virtual IP for the control plane.
pub const PEER: &str = "kube-vip.io/peer";

/// The key of agents that serve Services: both may be on one node, in two processes.
pub const SERVICES_PEER: &str = "kube-vip.io/services-peer";

/// All keys.
pub(crate) const KEYS: [&str; 2] = [PEER, SERVICES_PEER];

/// After the first try that has failed; it doubles with each, since a missing right stays missing.
const RETRY: Duration = Duration::from_secs(5);

/// The longest time between two tries.
const LONGEST: Duration = Duration::from_secs(300);

/// The watch shows within this time what was written.
const SHOWN: Duration = Duration::from_secs(10);

/// The annotation on this host's Node. It is written once, and again when the API shows another.
#[derive(Debug)]
pub struct Annotation {
    text: watch::Sender<String>,
    end: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Annotation {
    /// Keeps `text` under `key` on the Node of this name, once `nodes` has it, and says in `trouble` why
    /// it cannot.
    pub fn start(
        server: Access,
        node: &str,
        (key, text): (&'static str, &str),
        nodes: watch::Receiver<Option<Nodes>>,
        trouble: watch::Sender<Option<String>>,
    ) -> Self {
        let (end, ended) = oneshot::channel();
        let text = watch::Sender::new(text.to_owned());
        let writer = Writer {
            server: Occasional::new(server),
            node: node.to_owned(),
            key,
            text: text.subscribe(),
            nodes,
            trouble,
        };
        Self { text, end, task: tokio::spawn(writer.run(ended)) }
    }

    /// Replaces the text.
    pub fn set(&self, text: String) {
        self.text.send_replace(text);
    }

    /// Takes it away, and ends when that is done or after `patience`.
    pub async fn stop(self, patience: Duration) {
        let Self { end, mut task, .. } = self;
        let _ = end.send(());
        if timeout(patience, &mut task).await.is_err() {
            task.abort();
        }
    }
}

struct Writer {
    server: Occasional,
    node: String,
    key: &'static str,
    text: watch::Receiver<String>,
    nodes: watch::Receiver<Option<Nodes>>,
    trouble: watch::Sender<Option<String>>,
}

impl Writer {
    async fn run(mut self, ended: oneshot::Receiver<()>) {
        tokio::select! {
            () = self.keep() => return,
            _ = ended => {}
        }
        if self.is_shown() == Some(true) {
            let _ = self.write(None).await;
        }
    }

    /// Writes it whenever it is missing.
    async fn keep(&mut self) {
        let mut pause = RETRY;
        loop {
            if self.is_shown() != Some(false) {
                tokio::select! {
                    changed = self.nodes.changed() => if changed.is_err() { return },
                    Ok(()) = self.text.changed() => {}
                }
                continue;
            }
            let text = self.text.borrow().clone();
            let result = self.write(Some(&text)).await;
            let failed = result.is_err();
            self.log(result.err().map(|error| error::of_request(&error)));
            if failed {
                self.server.renew();
                sleep(pause).await;
                pause = (pause * 2).min(LONGEST);
                continue;
            }
            pause = RETRY;
            let shown = async {
                while self.is_shown() == Some(false)
                    && *self.text.borrow() == text
                    && self.nodes.changed().await.is_ok()
                {}
            };
            let _ = timeout(SHOWN, shown).await;
        }
    }

    /// Whether the Node has it; nothing where the API does not know the Node.
    fn is_shown(&mut self) -> Option<bool> {
        let nodes = self.nodes.borrow_and_update();
        let own = nodes.as_ref()?.get(&self.node)?;
        Some(own.peers.get(self.key) == Some(&*self.text.borrow()))
    }

    async fn write(&mut self, text: Option<&str>) -> kube::Result<()> {
        let api: Api<Node> = Api::all(self.server.client().await?);
        let patch = json!({ "metadata": { "annotations": { (self.key): text } } });
        api.patch(&self.node, &PatchParams::default(), &Patch::Merge(patch)).await.map(drop)
    }

    fn log(&self, trouble: Option<String>) {
        let before = self.trouble.send_replace(trouble.clone());
        match trouble {
            Some(trouble) if before.as_ref() != Some(&trouble) => {
                warn!("agents on other nodes do not know this one: {trouble}");
            }
            None if before.is_some() => info!("agents on other nodes can know this one now"),
            _ => {}
        }
    }
}
