//! Runs a group's notify commands in order.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::timeout;
use tracing::warn;

use crate::config::vrrp::{Command, Group, State};
use crate::linux::command;

/// A command without a timeout delays the next one only this long, and then runs beside it, as under keepalived.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// How long a stopping agent waits for such commands.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Notifier {
    state: State,
    /// The commands for the latest state. States that pass while a command runs are skipped.
    pending: watch::Sender<Vec<Command>>,
    task: JoinHandle<()>,
}

impl Notifier {
    /// Starts the task that runs a group's notify commands. It begins in `state`, whose commands are taken to have run
    /// already.
    pub(super) fn start(state: State) -> Self {
        let (pending, receiver) = watch::channel(Vec::new());
        let task = tokio::spawn(run_pending(receiver));
        Self { state, pending, task }
    }

    pub(super) fn state(&self) -> State {
        self.state
    }

    /// Queues the group's notify commands for `state`, if the state has changed. There are none for `Init`.
    pub(super) fn update(&mut self, group: &Group, state: State, priority: u8) {
        if state == State::Init || state == self.state {
            return;
        }

        self.state = state;
        self.pending.send_replace(group.notifications(state, priority));
    }

    /// Waits for the pending commands.
    pub(super) async fn finish(self) {
        drop(self.pending);
        let _ = self.task.await;
    }
}

/// Runs each new list of notify commands in order, until the sender is dropped. Then waits up to [`STOP_TIMEOUT`] for
/// the commands that are still running.
async fn run_pending(mut pending: watch::Receiver<Vec<Command>>) {
    const UNLIMITED: Duration = Duration::MAX;

    let mut background = JoinSet::new();
    while pending.changed().await.is_ok() {
        let commands = pending.borrow_and_update().clone();
        for command in commands {
            // A command with its own timeout is sure to end, so wait for it without a limit. Any other moves to the
            // background after `MAX_DELAY`, so that it cannot hold up the next one.
            let has_own_timeout = command.timeout != UNLIMITED;
            let max_wait = if has_own_timeout { UNLIMITED } else { MAX_DELAY };

            let mut running = Box::pin(run(command));
            if timeout(max_wait, &mut running).await.is_err() {
                background.spawn(running);
            }
        }

        // Reap the commands that have ended.
        while background.try_join_next().is_some() {}
    }

    let _ = timeout(STOP_TIMEOUT, background.join_all()).await;
}

async fn run(command: Command) {
    if let Err(error) = command::run(&command).await {
        warn!(program = command.program, %error, "notify command failed");
    }
}
