//! Handlers for RPCs from peers.

use std::net::IpAddr;
use std::sync::Arc;

use openraft::raft::{VoteRequest, VoteResponse};
use openraft::storage::RaftLogStorage as _;

use super::wire::{RenewRequest, RenewResponse, Request, Response};
use super::{AdminError, Inner, established, random};
use crate::cluster::{LeaderTerm, NodeId};
use crate::raft::LogId;
use crate::transport::{Handler, Hello, Keyring, ResponseFuture};

impl Handler for Inner {
    fn hello(&self) -> Hello {
        self.links.hello()
    }

    fn knows(&self, address: IpAddr) -> bool {
        let configured = self.settings.peers.iter().flat_map(|peer| &peer.addresses);
        let applied = self.applied.borrow();
        let agreed = applied.cluster.hosts.values().flat_map(|host| &host.addresses);
        configured.chain(agreed).any(|known| known.ip() == address)
    }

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

    fn aside(self: Arc<Self>, peer: Arc<Hello>, body: Vec<u8>) -> ResponseFuture {
        let answer = self.deliver(&peer, body);
        Box::pin(async move {
            match answer {
                Some(answer) => answer.await,
                None => None,
            }
        })
    }
}

impl Inner {
    /// Dispatches a peer's request. `None` sends no response, as for a request in another node's name.
    async fn respond(self: &Arc<Self>, peer: &Hello, request: Request) -> Option<Response> {
        // Until it has joined a cluster, a host serves only join and pre-vote requests.
        let outside = self.store.cluster().is_none();

        Some(match request {
            Request::Join { node, host } if node == peer.node => {
                Response::Joined(self.join(node, host).await)
            }
            Request::Join { .. } => return None,
            Request::Canvass { last } => Response::Canvassed(self.grant_pre_vote(last).await),
            _ if outside => return None,
            Request::Append(request) => Response::Append(self.raft.append_entries(request).await),
            Request::Snapshot(request) => {
                Response::Snapshot(self.raft.install_snapshot(request).await)
            }
            Request::Vote { request, claim } => Response::Vote(self.vote(request, claim).await),
            Request::Heartbeat { tenure } => Response::Acknowledged(self.acknowledge(tenure).await),
            Request::Ask(question) if question.ask.node == peer.node => {
                Response::Answer(self.answer(&question)?)
            }
            Request::Ask(_) => return None,
            Request::Nudge => {
                self.renew_now.notify_one();
                Response::Done
            }
            Request::Successor { tenure } => {
                if self.store.follows() == Some(tenure) {
                    self.campaign(Some(tenure)).await;
                }
                Response::Done
            }
            // Reject commands from non-members, or a removed host could readmit itself.
            Request::Order(_) if !self.has_member(peer.node) => {
                let name = &peer.name;
                Response::Ordered(Err(AdminError::Refused(format!(
                    "{name} is not a cluster member; run the command on a member"
                ))))
            }
            Request::Order(command) => Response::Ordered(self.execute(&command).await),
        })
    }

    /// Whether `node` is a member, according to the local state.
    fn has_member(&self, node: NodeId) -> bool {
        let metrics = self.raft.server_metrics();
        let is_member = metrics.borrow().membership_config.membership().get_node(&node).is_some();
        is_member || self.applied.borrow().cluster.hosts.contains_key(&node)
    }

    /// Acknowledges a leader's heartbeat, if this host follows it.
    pub(super) async fn acknowledge(&self, tenure: LeaderTerm) -> bool {
        let mut voter = self.voter.lock().await;
        voter.heartbeat(tenure, self.store.follows(), self.clock.now())
    }

    /// Handles a vote request. The voter stays locked until the vote is persisted, so that no heartbeat is
    /// acknowledged meanwhile.
    async fn vote(
        &self,
        request: VoteRequest<NodeId>,
        claim: Option<LeaderTerm>,
    ) -> Result<VoteResponse<NodeId>, openraft::error::RaftError<NodeId>> {
        let voter = self.voter.lock().await;
        if let Err(withheld) = voter.may_vote(claim, self.store.follows(), self.clock.now()) {
            tracing::debug!(candidate = %request.vote, "{withheld}");
            let vote = self.store.log().vote().unwrap_or_default();
            return Ok(VoteResponse::new(vote, None, false));
        }

        let response = self.raft.vote(request).await?;
        drop(voter);
        if response.vote_granted {
            self.election().voted(random(), self.clock.now());
        }
        Ok(response)
    }

    /// Handles a pre-vote request from a candidate whose log ends at `last`.
    async fn grant_pre_vote(&self, last: Option<LogId>) -> bool {
        let now = self.clock.now();
        let may_vote = self.voter.lock().await.may_vote(None, self.store.follows(), now).is_ok();
        let is_granted = may_vote && self.lead().is_none() && last >= self.last_log_id().await;
        if is_granted {
            self.election().encouraged(random(), now);
        }
        is_granted
    }

    /// Starts an election, unless this host's vote is withheld. `claim` is the leader that has transferred leadership
    /// to this host, if any.
    pub(super) async fn campaign(&self, claim: Option<LeaderTerm>) {
        let mut voter = self.voter.lock().await;
        let follows = self.store.follows();
        let now = self.clock.now();
        let may_vote = voter.may_vote(claim, follows, now).is_ok();
        if !may_vote || self.lead().is_some() || !self.is_voter() {
            return;
        }
        // This host may have just been elected, before the event loop has noticed.
        let has_become_candidate = voter.stands(self.store.node(), follows);
        if !has_become_candidate {
            return;
        }

        self.links.set_claim(claim);
        if claim.is_some() {
            *self.transferred_at.lock().unwrap_or_else(std::sync::PoisonError::into_inner) =
                Some(now);
        }
        if let Err(error) = self.raft.trigger().elect().await {
            tracing::warn!(%error, "failed to start a leader election");
        }
    }

    /// Handles a grant request. Returns `None` unless this host is the leader and has applied an entry of its term.
    pub(super) fn answer(self: &Arc<Self>, request: &RenewRequest) -> Option<RenewResponse> {
        let RenewRequest { ask, news: report } = request;
        let applied = self.applied.borrow().clone();
        let reply = {
            let mut lead = self.lead();
            let tenure = established(&mut lead, &applied)?;
            let now = self.clock.now();
            let answer = tenure.answer(ask, &applied.cluster, now);
            // The response acknowledges the health report, and has the log index only while a majority follows.
            let heard = self.aggregator(tenure.id()).take(ask.node, report);
            let agreed = tenure.grants_until(now).map(|_| applied.index);
            let seed = self.settings.protection.keyring().map(Keyring::seed);
            RenewResponse { answer, heard, agreed, seed }
        };

        // A host that lags behind learns the commit index from a Raft heartbeat.
        if ask.applied < applied.index {
            self.trigger_raft_heartbeat();
        }
        self.plan();
        Some(reply)
    }

    pub(super) fn is_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow();
        let node = self.store.node();
        metrics.membership_config.membership().voter_ids().any(|id| id == node)
    }

    pub(super) async fn last_log_id(&self) -> Option<LogId> {
        self.store.log().get_log_state().await.ok()?.last_log_id
    }
}
