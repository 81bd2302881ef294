//! Peer clients, and the openraft network implementation on top of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::AnyError;
use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use parking_lot::Mutex;

use super::Settings;
use super::wire::{Request, Response};
use crate::cluster::{LeaderTerm, NodeId};
use crate::raft::{Member, Types};
use crate::store::Store;
use crate::transport::{CallError, Client, Hello, Lane, Protection, VERSIONS};

/// Delay before openraft retries an unreachable peer.
const RETRY_DELAY: Duration = Duration::from_millis(50);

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

type Failure<E> = RPCError<NodeId, Member, E>;

impl RaftClient {
    /// Sends a Raft RPC to this client's peer, and converts a failure to openraft's error type.
    #[expect(clippy::result_large_err, reason = "the error is openraft's")]
    async fn call<E: std::error::Error>(
        &self,
        lane: Lane,
        request: &Request,
        option: &RPCOption,
    ) -> Result<Response, Failure<E>> {
        let Some(client) = self.links.peer(self.node) else {
            let error = AnyError::error("unknown peer address");
            return Err(RPCError::Unreachable(Unreachable::from(error)));
        };

        let result = self.links.call(&client, lane, request, option.hard_ttl()).await;
        result.map_err(|error| match error {
            CallError::Unreachable { .. } => RPCError::Unreachable(Unreachable::new(&error)),
            _ => RPCError::Network(NetworkError::new(&error)),
        })
    }

    #[expect(clippy::result_large_err, reason = "openraft's own error")]
    fn wrap_remote_error<T, E: std::error::Error>(
        &self,
        result: Result<T, E>,
    ) -> Result<T, Failure<E>> {
        result.map_err(|error| RPCError::RemoteError(RemoteError::new(self.node, error)))
    }
}

fn unexpected_response<E: std::error::Error>() -> Failure<E> {
    RPCError::Network(NetworkError::from(AnyError::error("unexpected response")))
}

impl RaftNetwork<Types> for RaftClient {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, Failure<RaftError<NodeId>>> {
        match self.call(Lane::Bulk, &Request::Append(request), &option).await? {
            Response::Append(result) => self.wrap_remote_error(result),
            _ => Err(unexpected_response()),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, Failure<RaftError<NodeId, InstallSnapshotError>>>
    {
        match self.call(Lane::Bulk, &Request::Snapshot(request), &option).await? {
            Response::Snapshot(result) => self.wrap_remote_error(result),
            _ => Err(unexpected_response()),
        }
    }

    /// Sends a Raft vote request. After a leadership transfer it names the old leader, so that the peer may vote
    /// without waiting for that leader's VIP grants to expire.
    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, Failure<RaftError<NodeId>>> {
        let transferred_by = *self.links.transferred_by.lock();
        // A leadership transfer applies only to the term directly after the old leader's.
        let transferred_by = transferred_by
            .filter(|old_leader| request.vote.leader_id().term == old_leader.term + 1);

        let request = Request::Vote { request, transferred_by };
        match self.call(self.links.next_urgent_lane(), &request, &option).await? {
            Response::Vote(result) => self.wrap_remote_error(result),
            _ => Err(unexpected_response()),
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_DELAY))
    }
}
