//! What an agent needs to rejoin its group when it restarts during an API outage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kube_vip_base::cadence::{BEAT, ROUND};
use kube_vip_kubernetes::lease::{Group, LeaseId};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use super::directory::{ContactInfo, Directory};
use super::{Shared, now};
use crate::linux::{StateFile, beat, run_dir};

/// The content of `INSTANCE.election.state`, format 1.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedState {
    /// The private key. A new one could not be published without the API server.
    pub(super) seed: String,
    /// The API server has this agent's public key.
    is_published: bool,
    agents: BTreeMap<String, SavedAgent>,
    /// Each Lease's newest epoch, and whether this host owns it.
    leases: BTreeMap<u64, (u32, bool)>,
    /// When the current API outage began, since boot.
    #[serde(default)]
    outage: Option<Duration>,
    #[serde(default)]
    knows_gateway: bool,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct SavedAgent {
    card: ContactInfo,
    is_expected: bool,
    /// The interfaces on which it was heard.
    links: Vec<u32>,
}

impl SavedState {
    /// The time until the next save. Saves are more frequent while a restarted agent would depend on this file: during
    /// an API outage, and until this agent's public key is on the API server.
    fn save_interval(&self) -> Duration {
        const SLOW_INTERVAL: Duration = ROUND;
        const FAST_INTERVAL: Duration = BEAT.saturating_mul(2);

        if self.is_published && self.outage.is_none() { SLOW_INTERVAL } else { FAST_INTERVAL }
    }

    /// Loads the state that the previous agent has saved, which lets an agent restart while the API server is down.
    ///
    /// The known agents go into `directory`. The election state goes into `group`.
    pub(super) fn restore(self, directory: &mut Directory, group: &mut Group) {
        directory.is_own_key_published = self.is_published;
        for (node, agent) in &self.agents {
            let contact = agent.card.clone();
            directory.insert(node, contact, agent.is_expected);
        }
        directory.apply_to(group);

        group.restore_outage(self.outage);
        group.set_knows_gateway(self.knows_gateway);
        for (node, agent) in self.agents {
            group.restore_links(&node, agent.links);
        }
        for (lease, (epoch, was_owner)) in self.leases {
            group.restore(now(), LeaseId(lease), epoch, was_owner);
        }
    }

    /// Collects the state that the next agent needs to rejoin the group without the API server. `directory` is the list
    /// of known agents.
    ///
    /// The field names are those of the file format: `card` is an agent's contact info, and `seed` is the private key.
    fn capture(private_key: &str, directory: &Directory, group: &Group) -> Self {
        let mut agents = BTreeMap::new();
        for (node, agent) in &directory.agents {
            let saved = SavedAgent {
                card: agent.contact.clone(),
                is_expected: agent.is_expected,
                links: group.links_of(node),
            };
            agents.insert(node.clone(), saved);
        }

        let mut leases = BTreeMap::new();
        for (LeaseId(lease), epoch, owns) in group.epochs() {
            leases.insert(lease, (epoch, owns));
        }

        let outage_start: Option<Duration> = group.api_failed();
        Self {
            seed: private_key.to_owned(),
            is_published: directory.is_own_key_published,
            agents,
            leases,
            outage: outage_start,
            knows_gateway: group.knows_gateway(),
        }
    }
}

/// Periodically writes the state of the agents' group, with the `private_key`, to `file` if it has changed. When `stop`
/// resolves, it does so once more and returns. Only the first failure is logged.
pub(super) async fn save_periodically(
    shared: Arc<Shared>,
    file: StateFile,
    private_key: String,
    mut stop: oneshot::Receiver<()>,
) {
    // Save nothing if the run directory is in the container's own layer. That layer is lost with the container, and is
    // stored on disk, where the private key must not go.
    if run_dir::lacks_volume() {
        return;
    }

    let mut saved = SavedState::default();
    let mut has_warned = false;
    loop {
        let deadline = beat::after(Instant::now(), saved.save_interval());
        let is_stopping = timeout_at(deadline, &mut stop).await.is_ok();

        let state = {
            let directory = shared.directory.lock();
            shared.group.with(|group| SavedState::capture(&private_key, &directory, group))
        };
        if state != saved {
            saved = state.clone();
            let task_file = file.clone();
            let result = tokio::task::spawn_blocking(move || task_file.write(&state)).await;
            if let Ok(Err(error)) = result
                && !has_warned
            {
                has_warned = true;
                let path = file.path().display();
                warn!(%error, "failed to write {path}; a restart during an API outage will own nothing");
            }
        }

        if is_stopping {
            return;
        }
    }
}
