//! `kube-vip command-helper`: the systemd unit's process for `privilegedCommands`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::sys::stat::{Mode, umask};
use parking_lot::Mutex;
use tokio::net::UnixListener;

use super::flags::file_with_environment;
use crate::config::Config;
use crate::config::vrrp::{Command, State};
use crate::linux::command::helper::{self, SOCKET_VARIABLE};
use crate::sources::file::Origin;

/// Run the configured commands outside the agent's sandbox
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Example, as in the systemd unit:\n  kube-vip command-helper -c /etc/kube-vip/config.yaml"
)]
pub(super) struct CommandHelper {
    /// The agent's configuration file
    #[arg(short, long)]
    config: PathBuf,
}

impl CommandHelper {
    /// Runs the helper process that executes the file's privileged commands on behalf of the agent. Exits at once if
    /// the file has none.
    pub(super) fn run(self) -> Result<()> {
        let origin = file_with_environment(self.config);

        // An invalid file is no error here, because the agent reports it.
        match origin.load() {
            Ok(config) if config.features.host.has_privileged_commands => {
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()?
                    .block_on(serve(origin, config))
            }
            _ => Ok(()),
        }
    }
}

/// Listens on the helper's socket for ever, and runs each requested command that the configuration lists.
async fn serve(origin: Origin, config: Config) -> Result<()> {
    let path = std::env::var(SOCKET_VARIABLE).context(SOCKET_VARIABLE)?;
    let listener = bind_private_socket(&path)?;

    // Earlier versions of the configuration file are remembered, because the agent may still use one of them.
    let known_configs = Arc::new(Mutex::new(vec![config]));
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                eprintln!("failed to accept a request on {path}: {error}; retrying");
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
        };

        let known_configs = Arc::clone(&known_configs);
        let origin = origin.clone();
        tokio::spawn(helper::answer(stream, move |command| {
            let mut known_configs = known_configs.lock();
            authorize(command, &mut known_configs, &origin)
        }));
    }
}

/// Replaces the socket at `path` with one to which only its owner can connect. Leaves this process with the umask 022,
/// which its commands inherit.
fn bind_private_socket(path: &str) -> Result<UnixListener> {
    let _ = std::fs::remove_file(path);

    umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let listener =
        UnixListener::bind(path).with_context(|| format!("failed to listen on {path}"))?;
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    Ok(listener)
}

/// Whether the agent's configuration file lists `command`, so that it may be run.
///
/// `known_configs` are the versions of that file that were loaded earlier. If none has the command, the file may have
/// changed: it is loaded again, and remembered if it has the command now.
fn authorize(command: &Command, known_configs: &mut Vec<Config>, origin: &Origin) -> bool {
    if known_configs.iter().any(|config| is_configured_command(config, command)) {
        return true;
    }

    match origin.load() {
        Ok(config) if is_configured_command(&config, command) => {
            known_configs.push(config);
            true
        }
        _ => false,
    }
}

/// Whether `config` lists the command, or one of its VRRP groups would run it as the notification of a change of state.
fn is_configured_command(config: &Config, command: &Command) -> bool {
    if config.commands().any(|configured| configured == command) {
        return true;
    }

    // A notification's last argument may be the group's current priority. That changes at run time, so it is taken from
    // the command itself.
    let priority = command.arguments.last().and_then(|argument| argument.parse().ok()).unwrap_or(0);
    let groups = config.election.vrrp_groups();
    for state in [State::Master, State::Backup, State::Fault, State::Stop] {
        if groups.iter().any(|group| group.notifications(state, priority).contains(command)) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_configured_commands_are_run() {
        let text = "{interface: eth0, vip: 10.0.0.1, vrrp: {id: 1, notify: logger}}";
        let config = Config::parse(text, "", "host").unwrap();
        let mut command = config.election.vrrp_groups()[0].notifications(State::Fault, 7).remove(0);
        assert!(is_configured_command(&config, &command));
        command.arguments[1] = "--file=/etc/shadow".into();
        assert!(!is_configured_command(&config, &command));
    }
}
