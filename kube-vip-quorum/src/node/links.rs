//! Peer clients, and the openraft network implementation on top of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;

use super::Settings;
use super::wire::{AppendResponse, Request, Response, SnapshotChunk};
use crate::cluster::{LeaderTerm, NodeId};
use crate::raft::{Member, Snapshot, Types, Vote};
use crate::store::Store;
use crate::transport::{CallError, Client, Hello, Lane, Protection, VERSIONS};

/// Delay before openraft retries an unreachable peer.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// JSON takes up to four characters for a byte, and a message has at most 4 MiB.
const SNAPSHOT_CHUNK: usize = 256 << 10;

/// Addresses and client of each peer.
type Clients = BTreeMap<NodeId, (Vec<SocketAddr>, Arc<Client>)>;

/// The clients for all peers.
pub(super) struct Links {
    protection: Protection,
    store: Store,
    name: String,
    lease: Duration,
    clients: Mutex<Clients>,
    /// The leader that transferred leadership to this host.
    transferred_by: Mutex<Option<LeaderTerm>>,
    urgent_request_count: AtomicU64,
}

impl Links {
    /// Creates the set of peer clients, which is empty at first.
    pub(super) fn new(settings: &Settings, store: Store) -> Self {
        Self {
            protection: settings.protection.clone(),
            store,
            name: settings.name.clone(),
            lease: settings.timing.lease,
            clients: Mutex::default(),
            // The leader that has handed its leadership to this host, if any.
            transferred_by: Mutex::default(),
            urgent_request_count: AtomicU64::new(0),
        }
    }

    pub(super) fn hello(&self) -> Hello {
        let build_hello = self.hello_builder();
        build_hello()
    }

    /// A client for a peer whose node ID is unknown.
    pub(super) fn unidentified_client(&self, addresses: &[SocketAddr]) -> Client {
        Client::new(addresses, None, &self.protection, self.hello_builder())
    }

    /// A client that omits this host's cluster ID, so that members of other clusters accept it.
    pub(super) fn clusterless_client(&self, addresses: &[SocketAddr]) -> Client {
        let build_hello = self.hello_builder();
        let clusterless_hello = move || Hello { cluster: None, ..build_hello() };
        Client::new(addresses, None, &self.protection, clusterless_hello)
    }

    /// Returns a closure that builds the handshake `Hello` from the current state.
    fn hello_builder(&self) -> impl Fn() -> Hello + Clone + Send + Sync + 'static {
        let store = self.store.clone();
        let name = self.name.clone();
        let lease = u64::try_from(self.lease.as_nanos()).unwrap_or(u64::MAX);
        move || Hello {
            versions: VERSIONS,
            cluster: store.cluster(),
            node: store.node(),
            name: name.clone(),
            lease,
        }
    }

    /// The client for a known member.
    pub(super) fn peer(&self, node: NodeId) -> Option<Arc<Client>> {
        self.clients.lock().get(&node).map(|(_, client)| Arc::clone(client))
    }

    /// Sets a peer's addresses, replacing its client if they changed. An empty list is ignored.
    pub(super) fn set_addresses(&self, node: NodeId, addresses: &[SocketAddr]) {
        let mut clients = self.clients.lock();
        let is_unchanged = clients.get(&node).is_some_and(|(known, _)| known == addresses);
        if is_unchanged || addresses.is_empty() {
            return;
        }

        let addresses = addresses.to_vec();
        let client = Client::new(&addresses, Some(node), &self.protection, self.hello_builder());
        clients.insert(node, (addresses, Arc::new(client)));
    }

    /// Drops the clients for which `is_kept` is false.
    pub(super) fn retain(&self, is_kept: impl Fn(NodeId) -> bool) {
        self.clients.lock().retain(|node, _| is_kept(*node));
    }

    pub(super) fn set_transferred_by(&self, transferred_by: Option<LeaderTerm>) {
        *self.transferred_by.lock() = transferred_by;
    }

    /// Selects the connection (lane) for the next time-critical request. The counter makes these requests alternate
    /// between two connections, because a lost packet stalls one.
    pub(super) fn next_urgent_lane(&self) -> Lane {
        Lane::Urgent(self.urgent_request_count.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends a request to a peer as JSON, on the connection for `lane`, and waits up to `within` for the response.
    pub(super) async fn call(
        &self,
        client: &Client,
        lane: Lane,
        request: &Request,
        within: Duration,
    ) -> Result<Response, CallError> {
        let body = serde_json::to_vec(request).map_err(|_| CallError::Broken)?;
        let response = client.call(lane, body, within).await?;
        serde_json::from_slice(&response).map_err(|error| {
            tracing::warn!(%error, "failed to parse a peer response");
            CallError::Broken
        })
    }

    /// Sends a time-critical request on a connection that bulk traffic does not use. Waits for at most one lease
    /// duration.
    pub(super) async fn call_urgent(
        &self,
        client: &Client,
        request: &Request,
    ) -> Result<Response, CallError> {
        self.call(client, self.next_urgent_lane(), request, self.lease).await
    }
}

/// Client factory for openraft.
#[derive(Clone)]
pub(super) struct Network(pub(super) Arc<Links>);

/// openraft's client for one host.
pub(super) struct RaftClient {
    links: Arc<Links>,
    node: NodeId,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = RaftClient;

    async fn new_client(&mut self, node: NodeId, member: &Member) -> RaftClient {
        let Self(links) = self;
        // Keep an existing client: its addresses may be newer than those the host joined with.
        if links.peer(node).is_none() {
            links.set_addresses(node, &member.addresses);
        }
        RaftClient { links: Arc::clone(links), node }
    }
}

impl RaftClient {
    async fn call(
        &self,
        lane: Lane,
        request: &Request,
        option: &RPCOption,
    ) -> Result<Response, RPCError<Types>> {
        let Some(client) = self.links.peer(self.node) else {
            return Err(Unreachable::from_string("unknown peer address").into());
        };

        let result = self.links.call(&client, lane, request, option.hard_ttl()).await;
        result.map_err(|error| match error {
            CallError::Unreachable { .. } => Unreachable::new(&error).into(),
            _ => NetworkError::new(&error).into(),
        })
    }
}

fn unexpected(response: &Response) -> RPCError<Types> {
    Unreachable::from_string(format!("unexpected response {response:?}")).into()
}

impl RaftNetworkV2<Types> for RaftClient {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let response = self.call(Lane::Bulk, &Request::Append(request), &option).await?;
        match (response, previous) {
            (Response::Append(Ok(AppendResponse::Success)), _) => Ok(Ok(last)),
            (Response::Append(Ok(AppendResponse::Conflict)), Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (Response::Append(Ok(AppendResponse::HigherVote(vote))), _) => {
                Ok(Err(AppendError::HigherVote(vote)))
            }
            (response, _) => Err(unexpected(&response)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot,
        _cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let mut offset = 0;
        for data in snapshot.chunks(SNAPSHOT_CHUNK) {
            let done = offset + data.len() == snapshot.len();
            let chunk = SnapshotChunk { vote, meta: meta.clone(), offset, data: data.into(), done };
            match self.call(Lane::Bulk, &Request::Snapshot(chunk), &option).await? {
                Response::Snapshot(Ok(response)) if response.vote > vote => {
                    return Ok(SnapshotResponse::new(response.vote));
                }
                Response::Snapshot(Ok(_)) => offset += data.len(),
                response => return Err(unexpected(&response).into()),
            }
        }
        Ok(SnapshotResponse::new(vote))
    }

    /// Sends a Raft vote request. After a leadership transfer it names the old leader, so that the peer may vote
    /// without waiting for that leader's VIP grants to expire.
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let transferred_by = *self.links.transferred_by.lock();
        // A leadership transfer applies only to the term directly after the old leader's.
        let transferred_by = transferred_by
            .filter(|old_leader| request.vote.leader_id().term == old_leader.term + 1);

        let request = Request::Vote { request, transferred_by };
        match self.call(self.links.next_urgent_lane(), &request, &option).await? {
            Response::Vote(Ok(response)) => Ok(response),
            response => Err(unexpected(&response)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_DELAY)))
    }
}
