//! Handlers for RPCs from peers.

use std::net::IpAddr;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{AppendError, VoteRequest, VoteResponse};
use openraft::storage::RaftLogStorage as _;

use super::wire::{
    AppendResponse, RenewRequest, RenewResponse, Request, Response, SnapshotChunk, SnapshotResponse,
};
use super::{AdminCommand, AdminError, Inner, caught_up_leader_state, random};
use crate::cluster::{LeaderTerm, NodeId};
use crate::raft::{LogId, Snapshot, Types, Vote};
use crate::transport::{Handler, Hello, Keyring, ResponseFuture};

impl Handler for Inner {
    fn hello(&self) -> Hello {
        self.links.hello()
    }

    /// Whether `address` belongs to a configured peer or to a member of the cluster.
    fn knows(&self, address: IpAddr) -> bool {
        let configured = self.settings.peers.iter().flat_map(|peer| &peer.addresses);
        let applied = self.applied.borrow();
        let member_addresses = applied.cluster.hosts.values().flat_map(|host| &host.addresses);
        configured.chain(member_addresses).any(|known| known.ip() == address)
    }

    /// Parses a peer's JSON request, handles it, and serializes the response. A malformed request gets no response.
    fn handle(self: Arc<Self>, peer: Arc<Hello>, request: Vec<u8>) -> ResponseFuture {
        Box::pin(async move {
            let request = match serde_json::from_slice(&request) {
                Ok(request) => request,
                Err(error) => {
                    tracing::warn!(peer = peer.name, %error, "failed to parse a peer request");
                    return None;
                }
            };
            let response = self.respond(&peer, request).await?;
            serde_json::to_vec(&response).ok()
        })
    }

    /// Handles an application message, which travels aside from the quorum's RPCs, by passing it to the registered
    /// receiver. `sender` is the peer's identity from the handshake. Sends no response if there is no receiver, or the
    /// sender is not a member.
    fn aside(self: Arc<Self>, sender: Arc<Hello>, body: Vec<u8>) -> ResponseFuture {
        let response = self.pass_to_receiver(&sender, body);
        Box::pin(async move {
            match response {
                Some(response) => response.await,
                None => None,
            }
        })
    }
}

impl Inner {
    /// Dispatches a peer's RPC to its handler. Returns `None` to send no response, for example to a request that names
    /// another node than its sender.
    async fn respond(self: &Arc<Self>, peer: &Hello, request: Request) -> Option<Response> {
        // Until it has joined a cluster, a host serves only join requests, and pre-votes, which leave its Raft state
        // unchanged.
        let has_joined = self.store.cluster().is_some();

        Some(match request {
            Request::Join { node, host } if node == peer.node => {
                Response::Joined(self.join(node, host).await)
            }
            Request::Join { .. } => return None,
            Request::PreVote { last: last_log_id } => {
                Response::PreVote(self.grant_pre_vote(last_log_id).await)
            }
            _ if !has_joined => return None,
            Request::Append(request) => {
                Response::Append(Ok(match self.raft.append_entries(request).await.ok()? {
                    Ok(_) => AppendResponse::Success,
                    Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
                    Err(AppendError::HigherVote(vote)) => AppendResponse::HigherVote(vote),
                }))
            }
            Request::Snapshot(chunk) => {
                Response::Snapshot(Ok(SnapshotResponse { vote: self.receive(chunk).await? }))
            }
            Request::Vote { request, transferred_by } => {
                Response::Vote(Ok(self.vote(request, transferred_by).await?))
            }
            Request::Heartbeat { leader } => Response::Acknowledged(self.acknowledge(leader).await),
            Request::Renew(request) if request.grants.node == peer.node => {
                Response::Renew(self.handle_renewal(&request)?)
            }
            Request::Renew(_) => return None,
            Request::RenewNow => {
                self.renew_now.notify_one();
                Response::Done
            }
            Request::TransferLeadership { leader } => {
                let current_leader = self.store.follows();
                if current_leader == Some(leader) {
                    self.campaign(Some(leader)).await;
                }
                Response::Done
            }
            Request::Admin(command) => Response::Admin(self.execute_for_peer(peer, &command).await),
        })
    }

    /// Collects a snapshot, and installs it with its last chunk. Returns `None` if an earlier chunk is missing.
    async fn receive(&self, mut chunk: SnapshotChunk) -> Option<Vote> {
        if chunk.offset > 0 {
            let mut earlier = self.partial_snapshot.lock().take()?;
            if (earlier.vote, &earlier.meta, earlier.data.len())
                != (chunk.vote, &chunk.meta, chunk.offset)
            {
                return None;
            }
            earlier.data.append(&mut chunk.data);
            chunk.data = earlier.data;
        }

        let vote = chunk.vote;
        if !chunk.done {
            *self.partial_snapshot.lock() = Some(chunk);
            return Some(vote);
        }
        let snapshot = Snapshot { meta: chunk.meta, snapshot: chunk.data };
        Some(self.raft.install_full_snapshot(vote, snapshot).await.ok()?.vote)
    }

    /// Executes an administrator's command that `peer` has forwarded. Refuses it unless the peer is a member, because
    /// a removed host could otherwise readmit itself.
    async fn execute_for_peer(
        &self,
        peer: &Hello,
        command: &AdminCommand,
    ) -> Result<(), AdminError> {
        if !self.has_member(peer.node) {
            let name = &peer.name;
            return Err(AdminError::Refused(format!(
                "{name} is not a cluster member; run the command on a member"
            )));
        }
        self.execute(command).await
    }

    /// Whether `node` is a member, according to the local state.
    fn has_member(&self, node: NodeId) -> bool {
        let metrics = self.raft.server_metrics();
        let is_member =
            metrics.borrow_watched().membership_config.membership().get_node(&node).is_some();
        is_member || self.applied.borrow().cluster.hosts.contains_key(&node)
    }

    /// Handles a heartbeat from `sender`, and returns whether this host acknowledges it. That requires `sender` to be
    /// the leader in this host's persisted vote.
    pub(super) async fn acknowledge(&self, sender: LeaderTerm) -> bool {
        let mut voter = self.voter.lock().await;
        let current_leader = self.store.follows();
        voter.heartbeat(sender, current_leader, self.clock.now())
    }

    /// Handles a Raft vote request. Denies it while the current leader's VIP grants may be valid, and otherwise lets
    /// openraft decide. `transferred_by` is the leader that has handed its leadership to the candidate, if any.
    async fn vote(
        &self,
        mut request: VoteRequest<Types>,
        transferred_by: Option<LeaderTerm>,
    ) -> Option<VoteResponse<Types>> {
        // Hold this lock until the vote is persisted, so that no heartbeat is acknowledged meanwhile.
        let voter = self.voter.lock().await;
        let current_leader = self.store.follows();
        if let Err(withheld) = voter.may_vote(transferred_by, current_leader, self.clock.now()) {
            tracing::debug!(candidate = %request.vote, "{withheld}");
            let vote = self.store.log().vote().unwrap_or(Vote::new(0, 0));
            return Some(VoteResponse::new(vote, None, false));
        }

        // The grants have decided, so waive openraft's `LEADER_LEASE` as for a transfer.
        request.leadership_transfer_from = self.store.log().vote();
        let response = self.raft.vote(request).await.ok()?;
        drop(voter);
        if response.vote_granted {
            // Postpone this host's own campaign, which could depose the candidate.
            self.election.lock().voted(random(), self.clock.now());
        }
        Some(response)
    }

    /// Answers a Raft pre-vote: whether this host would vote for a candidate whose log ends at `candidate_log_id`. It
    /// would if it may vote now, is not the leader, and has no newer log.
    async fn grant_pre_vote(&self, candidate_log_id: Option<LogId>) -> bool {
        let now = self.clock.now();
        // A leadership transfer skips the pre-vote, so this candidate was not chosen by a leader.
        let transferred_by = None;
        let may_vote = self
            .voter
            .lock()
            .await
            .may_vote(transferred_by, /* current_leader */ self.store.follows(), now)
            .is_ok();

        let is_granted = may_vote
            && self.leader_state.lock().is_none()
            && candidate_log_id >= self.last_log_id().await;
        if is_granted {
            // Having encouraged another candidate, postpone this host's own pre-vote, so that the two do not split the
            // vote.
            self.election.lock().encouraged(random(), now);
        }
        is_granted
    }

    /// Starts an election with this host as the candidate, unless it may not vote yet, leads already or is not a voter.
    /// `transferred_by` is the leader that has handed its leadership to this host, if any.
    pub(super) async fn campaign(&self, transferred_by: Option<LeaderTerm>) {
        let mut voter = self.voter.lock().await;
        let current_leader = self.store.follows();
        let now = self.clock.now();
        let may_vote = voter.may_vote(transferred_by, current_leader, now).is_ok();
        if !may_vote || self.leader_state.lock().is_some() || !self.is_voter() {
            return;
        }

        // Stand for election, which stops this host from acknowledging the current leader's heartbeats. That fails if
        // this host has just been elected itself, and the event loop has not created its leader state yet.
        let may_stand = voter.stands(self.store.node(), current_leader);
        if !may_stand {
            return;
        }

        self.links.set_transferred_by(transferred_by);
        if transferred_by.is_some() {
            *self.transferred_at.lock() = Some(now);
        }
        if let Err(error) = self.raft.trigger().elect(/* pre_vote */ false).await {
            tracing::warn!(%error, "failed to start a leader election");
        }
    }

    /// Handles a grant request and the backend health report that comes with it. Returns `None` unless this host is
    /// the leader and has applied an entry of its term.
    pub(super) fn handle_renewal(
        self: &Arc<Self>,
        request: &RenewRequest,
    ) -> Option<RenewResponse> {
        let grant_request = &request.grants;
        let applied = self.applied.borrow().clone();
        let response = {
            let mut guard = self.leader_state.lock();
            let leader_state = caught_up_leader_state(&mut guard, &applied)?;
            let now = self.clock.now();

            let grants = leader_state.answer(grant_request, &applied.cluster, now);
            let sender = grant_request.node;
            // Merge the sender's health report into this term's collection of reports.
            let health_acknowledged =
                self.aggregator(leader_state.id()).take(sender, &request.health);

            // A leader that can no longer grant may have been replaced, so its log index may be outdated.
            let grant_deadline = leader_state.grants_until(now);
            let can_grant = grant_deadline.is_some();
            let leader_index = can_grant.then_some(applied.index);
            // All hosts adopt the leader's seed, so that their load balancers hash connections alike.
            let hash_seed = self.settings.protection.keyring().map(Keyring::seed);
            RenewResponse { grants, health_acknowledged, leader_index, seed: hash_seed }
        };

        // A host that lags behind learns the commit index from a Raft heartbeat.
        if grant_request.applied < applied.index {
            self.trigger_raft_heartbeat();
        }
        // The request may have reported a released VIP or new health results.
        self.propose_changes();
        Some(response)
    }

    pub(super) fn is_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let node = self.store.node();
        metrics.membership_config.membership().voter_ids().any(|id| id == node)
    }

    pub(super) async fn last_log_id(&self) -> Option<LogId> {
        self.store.log().get_log_state().await.ok()?.last_log_id
    }
}
