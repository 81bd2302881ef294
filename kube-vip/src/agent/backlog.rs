//! Merges the changes that a source delivers while the agent starts.
//!
//! Loading the eBPF programs takes seconds. The first plan must not announce the Services and Pods from before that.

use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinError, JoinHandle};

use crate::config::{Config, ConfigError, ServicePorts};
use crate::sources::Change;

type Update = Result<Change, ConfigError>;

pub(super) struct Collector {
    stop: oneshot::Sender<()>,
    task: JoinHandle<(Backlog, mpsc::Receiver<Update>)>,
}

impl Collector {
    /// Spawns a task that merges each update from `changes` into `config` and `ports`, until [`Self::finish`] is
    /// called.
    pub(super) fn start(
        config: Config,
        ports: ServicePorts,
        mut changes: mpsc::Receiver<Update>,
    ) -> Self {
        let (stop, mut stopped) = oneshot::channel();
        let mut backlog = Backlog { config, ports, has_changed: false, error: None };
        let task = tokio::spawn(async move {
            loop {
                tokio::select! {
                    Some(update) = changes.recv() => backlog.add(update),
                    _ = &mut stopped => return (backlog, changes),
                }
            }
        });
        Self { stop, task }
    }

    /// Returns the changes so far, and the stream of later ones.
    pub(super) async fn finish(self) -> Result<(Backlog, mpsc::Receiver<Update>), JoinError> {
        drop(self.stop);
        self.task.await
    }
}

pub(super) struct Backlog {
    pub(super) config: Config,
    ports: ServicePorts,
    has_changed: bool,
    error: Option<ConfigError>,
}

impl Backlog {
    /// Merges one update from the configuration source into the backlog. A later full configuration clears an error.
    fn add(&mut self, update: Update) {
        self.has_changed |= update.is_ok();
        match update {
            Ok(Change::All(config, ports)) => {
                self.config = *config;
                self.ports = ports;
                self.error = None;
            }
            Ok(Change::Ports(changed)) => self.ports.extend(changed),
            Err(error) => self.error = Some(error),
        }
    }

    /// Condenses the backlog into at most two updates: the latest configuration if it has changed, and then the latest
    /// error.
    pub(super) fn into_updates(self) -> Vec<Update> {
        let mut updates = Vec::new();
        if self.has_changed {
            updates.push(Ok(Change::All(Box::new(self.config), self.ports)));
        }
        updates.extend(self.error.map(Err));
        updates
    }
}
