//! Admin commands, which any member forwards to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use openraft::errors::{ClientWriteError, RaftError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::wire::{Request, Response};
use super::{Inner, caught_up_leader_state};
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
    /// Runs an administrator's command on the leader, which may be this host. While no leader can be reached, retries
    /// for up to `COMMAND_TIMEOUT`.
    pub(super) async fn submit(&self, command: AdminCommand) -> Result<(), AdminError> {
        let deadline = Instant::now() + COMMAND_TIMEOUT;
        let mut last_reason = "no leader is elected".to_owned();

        while Instant::now() < deadline {
            // The leader according to this host's persisted vote, which may name this host.
            let current_leader = self.store.follows();
            if let Some(LeaderTerm { leader, .. }) = current_leader {
                let result = if leader == self.store.node() {
                    self.execute(&command).await
                } else {
                    self.forward_to_leader(leader, &command).await
                };
                match result {
                    Err(AdminError::NoLeader(reason)) => last_reason = reason,
                    result => return result,
                }
            }
            sleep(self.settings.timing.heartbeat).await;
        }
        Err(AdminError::NoLeader(last_reason))
    }

    /// Sends an administrator's command to the leader, and returns its result. The error is `NoLeader` if the command
    /// can be retried, and `Unconfirmed` if the connection failed and it may have taken effect.
    async fn forward_to_leader(
        &self,
        leader: NodeId,
        command: &AdminCommand,
    ) -> Result<(), AdminError> {
        let Some(client) = self.links.peer(leader) else {
            return Err(AdminError::NoLeader("unknown leader address".to_owned()));
        };

        let request = Request::Admin(command.clone());
        match self.links.call(&client, Lane::Bulk, &request, COMMAND_TIMEOUT).await {
            Ok(Response::Admin(result)) => result,
            Ok(_) => Err(AdminError::NoLeader("unexpected response".to_owned())),
            Err(error @ CallError::Unreachable { .. }) => {
                Err(AdminError::NoLeader(error.to_string()))
            }
            Err(error) => Err(AdminError::Unconfirmed(error.to_string())),
        }
    }

    /// Executes an administrator's command, mostly by writing to the Raft log. Fails if this host is not the leader.
    pub(super) async fn execute(&self, command: &AdminCommand) -> Result<(), AdminError> {
        // `Describe` overwrites a host's record, and copies the `drained` flag from the old one. Without this lock, it
        // could undo a concurrent `Drain`.
        let _records_lock = match command {
            AdminCommand::Drain { .. } | AdminCommand::Describe { .. } => {
                Some(self.host_records_lock.lock().await)
            }
            _ => None,
        };

        let applied = self.applied_as_leader()?;
        let cluster = &applied.cluster;
        match command {
            AdminCommand::Move { vip, host } => self.request_move(*vip, host).await,
            AdminCommand::Drain { host, drained } => {
                let node = member_id(cluster, host)?;
                self.write(Command::Drain { node, drained: *drained }).await
            }
            AdminCommand::Admit { host } => {
                self.write(Command::Admit { name: host.clone(), admitted: true }).await
            }
            AdminCommand::Remove { host } => {
                let node = member_id(cluster, host)?;
                let ban_from_rejoining = Command::Admit { name: host.clone(), admitted: false };
                self.write(ban_from_rejoining).await?;
                self.remove_member(node).await
            }
            // Unlike `Remove`, this only drops a host that is down, which may rejoin when it returns.
            AdminCommand::Retire { host } => {
                let node = member_id(cluster, host)?;
                self.ensure_unresponsive(node, host).await?;
                self.remove_member(node).await
            }
            AdminCommand::Vips(vips) => self.write(Command::Vips(vips.clone())).await,
            AdminCommand::Describe { node, host } => {
                let host = self.host_record(cluster, *node, host)?;
                self.write(Command::Host { node: *node, host }).await
            }
        }
    }

    /// Removes a host from the Raft membership, and then deletes its record from the cluster state.
    async fn remove_member(&self, node: NodeId) -> Result<(), AdminError> {
        self.remove_from_raft(node).await?;
        self.write(Command::Forget { node }).await
    }

    /// The applied state, if this host leads and has applied all committed entries.
    fn applied_as_leader(&self) -> Result<Applied, AdminError> {
        // Until a leader has applied an entry of its own term, its state may lack committed entries.
        let applied = self.applied.borrow().clone();
        let own_term = self.leader_state.lock().as_ref().map(LeaderState::id);
        let term_of_last_entry = applied.tenure;
        if own_term.is_none() || term_of_last_entry != own_term {
            return Err(not_leading());
        }
        Ok(applied)
    }

    /// Builds a member's new record from its `description` of itself. The `drained` flag is kept from `cluster`,
    /// because only an administrator changes that. Fails if `node` is not a member.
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

    /// On the leader, requests that `vip` move to `host`, and wakes the event loop to carry that out. While the host
    /// has not been heard from recently, retries for up to `UNRESPONSIVE_TIMEOUT`, since it may only be busy.
    async fn request_move(&self, vip: IpAddr, host: &str) -> Result<(), AdminError> {
        let started_at = Instant::now();
        loop {
            let applied = self.applied.borrow().clone();
            let result = {
                let mut guard = self.leader_state.lock();
                let leader_state =
                    caught_up_leader_state(&mut guard, &applied).ok_or_else(not_leading)?;
                leader_state.move_to(vip, host, &applied.cluster, self.clock.now())
            };

            let is_host_silent = matches!(result, Err(MoveError::Silent(_)));
            if is_host_silent && started_at.elapsed() < UNRESPONSIVE_TIMEOUT {
                sleep(self.settings.timing.heartbeat).await;
                continue;
            }

            self.wake.notify_one();
            return result.map_err(|error| AdminError::Refused(error.to_string()));
        }
    }

    /// Confirms that a host is down, by waiting until it has sent the leader no request for `UNRESPONSIVE_TIMEOUT`.
    /// Fails if it still sends requests after a grace period, which has the same length.
    async fn ensure_unresponsive(&self, node: NodeId, name: &str) -> Result<(), AdminError> {
        let started_at = Instant::now();
        let grace_period_end = started_at + UNRESPONSIVE_TIMEOUT;
        let mut last_active_at = started_at;

        while last_active_at.elapsed() < UNRESPONSIVE_TIMEOUT {
            // A request restarts the wait. During the grace period that is all, since the request may have been
            // delayed.
            if self.has_recent_grant_request(node)? {
                last_active_at = Instant::now();
            }
            let is_active_after_grace_period = last_active_at >= grace_period_end;
            if is_active_after_grace_period {
                let why = format!(
                    "{name} is still active; remove it with `kube-vip peers remove {name}`"
                );
                return Err(AdminError::Refused(why));
            }
            sleep(self.settings.timing.heartbeat).await;
        }
        Ok(())
    }

    /// Whether `node` has recently asked this leader for grants. Fails if this host is not the leader.
    fn has_recent_grant_request(&self, node: NodeId) -> Result<bool, AdminError> {
        let guard = self.leader_state.lock();
        let leader_state = guard.as_ref().ok_or_else(not_leading)?;
        Ok(leader_state.asks(node, self.clock.now()))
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

/// Finds the member `name`. The error lists the names of all members.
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
