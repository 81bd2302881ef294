//! Runs a group's notify commands, one at a time.

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::warn;

use super::command;
use crate::config::vrrp::{Command, Group, Notify, State};

pub(super) struct Notifier {
    state: State,
    /// The commands for the latest state. States that pass while a command runs are skipped.
    pending: watch::Sender<Vec<Command>>,
    task: JoinHandle<()>,
}

impl Notifier {
    pub(super) fn start() -> Self {
        let (pending, mut receiver) = watch::channel(Vec::new());
        let task = tokio::spawn(async move {
            while receiver.changed().await.is_ok() {
                let commands: Vec<Command> = receiver.borrow_and_update().clone();
                for command in commands {
                    if let Err(error) = command::run(&command).await {
                        warn!(program = command.program, %error, "notify command failed");
                    }
                }
            }
        });
        Self { state: State::Init, pending, task }
    }

    pub(super) fn update(&mut self, group: &Group, state: State, priority: u8) {
        if state == State::Init || std::mem::replace(&mut self.state, state) == state {
            return;
        }
        let command = |notify: &Notify| {
            let mut command = notify.command.clone();
            if notify.state.is_none() {
                let (name, state) = (group.name.clone(), state.name().to_uppercase());
                command.arguments.extend([
                    "INSTANCE".to_owned(),
                    name,
                    state,
                    priority.to_string(),
                ]);
            }
            command
        };
        let selected =
            group.notify.iter().filter(|notify| notify.state.is_none_or(|it| it == state));
        self.pending.send_replace(selected.map(command).collect());
    }

    /// Waits for the pending commands.
    pub(super) async fn finish(self) {
        drop(self.pending);
        let _ = self.task.await;
    }
}
