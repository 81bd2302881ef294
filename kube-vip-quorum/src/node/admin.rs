//! Admin commands, which any member forwards to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use openraft::error::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::wire::{Request, Response};
use super::{Inner, established};
use crate::cluster::{Cluster, Command, Host, LeaderTerm, NodeId, Refused, Vip};
use crate::grant::{LeaderState, MoveError};
use crate::raft::Applied;
use crate::transport::{CallError, Lane};

/// An admin command for the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AdminCommand {
    /// Move a VIP to a host.
    Move { vip: IpAddr, host: String },
    /// Move all VIPs off a host, or allow it to hold VIPs again.
    Drain { host: String, drained: bool },
    /// Allow a host to join.
    Admit { host: String },
    /// Remove a host and forbid it to rejoin.
    Remove { host: String },
    /// Remove a host only if it is unresponsive. It may rejoin.
    Retire { host: String },
    /// Replace the list of VIPs.
    Vips(BTreeMap<IpAddr, Vip>),
    /// Update a member's record.
    Describe {
        node: NodeId,
        /// The new record; its `drained` field is ignored.
        host: Host,
    },
}

/// Failure of an admin command.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum AdminError {
    #[error("no leader can be reached: {0}")]
    NoLeader(String),
    /// The leader rejected the command.
    #[error("{0}")]
    Refused(String),
    /// The command may or may not have been applied.
    #[error("command not confirmed: {0}; check whether it took effect before retrying")]
    Unconfirmed(String),
}

/// Timeout of an admin command, including any leader election.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// A host that sends no grant request for this long is considered unresponsive.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(2);

impl Inner {
    /// Runs a command on the leader, retrying until one is reachable.
    pub(super) async fn submit(&self, command: AdminCommand) -> Result<(), AdminError> {
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        let mut why = "no leader is elected".to_owned();

        while Instant::now() < deadline {
            if let Some(LeaderTerm { leader, .. }) = self.store.follows() {
                let result = if leader == self.store.node() {
                    self.execute(&command).await
                } else {
                    self.forward_to_leader(leader, &command).await
                };
                match result {
                    Err(AdminError::NoLeader(reason)) => why = reason,
                    result => return result,
                }
            }
            sleep(self.settings.timing.heartbeat).await;
        }
        Err(AdminError::NoLeader(why))
    }

    async fn forward_to_leader(
        &self,
        leader: NodeId,
        command: &AdminCommand,
    ) -> Result<(), AdminError> {
        let Some(client) = self.links.peer(leader) else {
            return Err(AdminError::NoLeader("unknown leader address".to_owned()));
        };

        let request = Request::Order(command.clone());
        match self.links.call(&client, Lane::Bulk, &request, COMMAND_TIMEOUT).await {
            Ok(Response::Ordered(result)) => result,
            Ok(_) => Err(AdminError::NoLeader("unexpected response".to_owned())),
            Err(error @ CallError::Unreachable { .. }) => {
                Err(AdminError::NoLeader(error.to_string()))
            }
            Err(error) => Err(AdminError::Unconfirmed(error.to_string())),
        }
    }

    /// Executes a command as the leader.
    pub(super) async fn execute(&self, command: &AdminCommand) -> Result<(), AdminError> {
        // A description repeats the host's drain, so no drain may be written between its read and its write.
        let _writing = match command {
            AdminCommand::Drain { .. } | AdminCommand::Describe { .. } => {
                Some(self.host_records.lock().await)
            }
            _ => None,
        };

        let applied = self.applied_as_leader()?;
        let cluster = &applied.cluster;
        match command {
            AdminCommand::Move { vip, host } => self.move_to(*vip, host).await,
            AdminCommand::Drain { host, drained } => {
                let node = member_id(cluster, host)?;
                self.write(Command::Drain { node, drained: *drained }).await
            }
            AdminCommand::Admit { host } => {
                self.write(Command::Admit { name: host.clone(), admitted: true }).await
            }
            AdminCommand::Remove { host } => {
                let node = member_id(cluster, host)?;
                self.write(Command::Admit { name: host.clone(), admitted: false }).await?;
                self.remove(node).await?;
                self.write(Command::Forget { node }).await
            }
            AdminCommand::Retire { host } => {
                let node = member_id(cluster, host)?;
                self.ensure_unresponsive(node, host).await?;
                self.remove(node).await?;
                self.write(Command::Forget { node }).await
            }
            AdminCommand::Vips(vips) => self.write(Command::Vips(vips.clone())).await,
            AdminCommand::Describe { node, host } => {
                let host = self.host_record(cluster, *node, host)?;
                self.write(Command::Host { node: *node, host }).await
            }
        }
    }

    /// The applied state, if this host leads and has applied all committed entries.
    fn applied_as_leader(&self) -> Result<Applied, AdminError> {
        // Until a leader has applied an entry of its own term, its state may lack committed entries.
        let applied = self.applied.borrow().clone();
        let tenure = self.lead().as_ref().map(LeaderState::id);
        if tenure.is_none() || applied.tenure != tenure {
            return Err(not_leading());
        }
        Ok(applied)
    }

    /// A member's new record: its `description` of itself, and the drain that `cluster` has for it.
    fn host_record(
        &self,
        cluster: &Cluster,
        node: NodeId,
        description: &Host,
    ) -> Result<Host, AdminError> {
        let known = cluster.hosts.get(&node);
        if known.is_none() && !self.voters().contains(node) {
            return Err(AdminError::Refused("the host is not a cluster member".to_owned()));
        }

        let drained = known.is_some_and(|known| known.drained);
        Ok(Host { drained, ..description.clone() })
    }

    /// Moves a VIP, retrying while the target is unresponsive, since it may only be busy.
    async fn move_to(&self, vip: IpAddr, host: &str) -> Result<(), AdminError> {
        let began = Instant::now();
        loop {
            let applied = self.applied.borrow().clone();
            let moved = {
                let mut lead = self.lead();
                let tenure = established(&mut lead, &applied).ok_or_else(not_leading)?;
                tenure.move_to(vip, host, &applied.cluster, self.clock.now())
            };

            match moved {
                Err(MoveError::Silent(_)) if began.elapsed() < UNRESPONSIVE_TIMEOUT => {
                    sleep(self.settings.timing.heartbeat).await;
                }
                moved => {
                    self.wake.notify_one();
                    return moved.map_err(|error| AdminError::Refused(error.to_string()));
                }
            }
        }
    }

    /// Fails if the host keeps sending grant requests. The last ones of a host that has stopped may arrive late.
    async fn ensure_unresponsive(&self, node: NodeId, name: &str) -> Result<(), AdminError> {
        let began = Instant::now();
        // The check passes after a full timeout of silence, and fails if the host still asks that long after it began.
        let mut silent_since = began;

        while silent_since.elapsed() < UNRESPONSIVE_TIMEOUT {
            let has_asked = self.lead().as_ref().map(|tenure| tenure.asks(node, self.clock.now()));
            let Some(has_asked) = has_asked else { return Err(not_leading()) };
            if has_asked {
                silent_since = Instant::now();
            }
            if silent_since - began >= UNRESPONSIVE_TIMEOUT {
                let why = format!(
                    "{name} is still active; remove it with `kube-vip peers remove {name}`"
                );
                return Err(AdminError::Refused(why));
            }
            sleep(self.settings.timing.heartbeat).await;
        }
        Ok(())
    }

    /// Appends a command to the Raft log and waits until it is applied.
    pub(super) async fn write(&self, command: Command) -> Result<(), AdminError> {
        match self.raft.client_write(command).await {
            Ok(written) => {
                written.data.map_err(|why: Refused| AdminError::Refused(why.to_string()))
            }
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(not_leading()),
            Err(error) => Err(AdminError::Unconfirmed(error.to_string())),
        }
    }
}

fn member_id(cluster: &Cluster, name: &str) -> Result<NodeId, AdminError> {
    if let Some((node, _)) = cluster.named(name) {
        return Ok(node);
    }

    let names: BTreeSet<&str> = cluster.hosts.values().map(|host| host.name.as_str()).collect();
    let names = Vec::from_iter(names).join(", ");
    Err(AdminError::Refused(format!("unknown host {name:?}; the members are {names}")))
}

pub(super) fn not_leading() -> AdminError {
    AdminError::NoLeader("this host is not the leader".to_owned())
}
