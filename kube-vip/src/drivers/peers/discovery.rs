//! Peer discovery for Lease elections: each agent publishes its port and public key in a Node annotation, and
//! connects to the agents that it finds on other Nodes.
//!
//! Write access to a Node therefore allows impersonating its agent. Clients without a published key get no response.
//!
//! This needs no shared secret, which Go kube-vip's manifests lack, and write access to Nodes is already privileged.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::annotation::Annotation;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::{Node, Nodes};
use kube_vip_quorum::mesh::{Host, Mesh};
use kube_vip_quorum::messaging::{Messenger, Receiver};
use kube_vip_quorum::transport::{Keys, Protection};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::sources::kubernetes::link_addresses::OwnNetworks;
use crate::sources::peer_annotation::PeerAnnotation;

/// Interval between attempts to bind the port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Timeout for removing the annotation at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings for peer discovery.
pub struct Discovery {
    /// API server access.
    pub server: Access,
    /// This node's name.
    pub node: String,
    /// Annotation key. Only agents with the same key discover each other.
    pub key: &'static str,
    /// TCP port for peer connections.
    pub port: u16,
    pub(crate) networks: watch::Receiver<OwnNetworks>,
    /// VIPs, which are never used as a peer's address.
    pub vips: Vec<IpAddr>,
    /// All Nodes, from the API watch.
    pub nodes: watch::Receiver<Option<Nodes>>,
    /// This agent's number of Lease shards (`svc_leases`).
    pub leases: u32,
}

/// The keys that outlast a restart. New ones could not be published without the API server.
pub(crate) struct Identity {
    /// The public key that signs this agent's claims to Leases.
    pub(crate) claim_key: String,
    pub(crate) mesh_keys: Keys,
}

/// Handle to the running discovery task.
pub(super) struct DiscoveryTask {
    last_error: watch::Receiver<Option<String>>,
    stop_signal: oneshot::Sender<()>,
    tasks: JoinSet<()>,
}

impl Discovery {
    /// Starts discovery. Publishes the sending handle on `messenger`, and passes incoming messages to `receiver`.
    pub(super) fn start(
        self,
        messenger: watch::Sender<Option<Messenger>>,
        receiver: Arc<dyn Receiver>,
        identity: Option<Identity>,
    ) -> DiscoveryTask {
        let (stop_signal, stopped) = oneshot::channel();
        let (error_sender, last_error) = watch::channel(None);

        let mut tasks = JoinSet::new();
        tasks.spawn(self.run(messenger, receiver, identity, error_sender, stopped));
        DiscoveryTask { last_error, stop_signal, tasks }
    }

    /// Runs peer discovery until `stopped` fires: opens the peer port, publishes this agent's port and public key in an
    /// annotation of its Node, and keeps the transport (`mesh`) informed of the agents that other Nodes publish.
    ///
    /// `receiver` handles incoming messages, and `messenger` gets the handle for sending. `identity` has this agent's
    /// persistent keys. Without it, the transport uses random ones.
    async fn run(
        mut self,
        messenger: watch::Sender<Option<Messenger>>,
        receiver: Arc<dyn Receiver>,
        identity: Option<Identity>,
        last_error: watch::Sender<Option<String>>,
        mut stopped: oneshot::Receiver<()>,
    ) {
        let (claim_key, mesh_keys) =
            identity.map(|identity| (identity.claim_key, identity.mesh_keys)).unzip();
        let mesh = tokio::select! {
            mesh = self.listen_with_retries(mesh_keys.as_ref(), &receiver, &last_error) => mesh,
            _ = &mut stopped => return,
        };

        // `annotation_writer` is a task that keeps the Node's annotation set to the latest value that it was given.
        let mut published = self.annotation(&mesh, claim_key.clone());
        let server = self.server.clone();
        let nodes = self.nodes.clone();
        let annotation_key = self.key;
        let annotation_writer =
            Annotation::start(server, &self.node, (annotation_key, &published), nodes, last_error);

        loop {
            let all_nodes = self.nodes.borrow_and_update().clone().unwrap_or_default();

            let current = self.annotation(&mesh, claim_key.clone());
            if current != published {
                published.clone_from(&current);
                annotation_writer.set(current);
            }

            self.update_peer_list(&mesh, &all_nodes, &published);
            // `post` returns the handle for sending. Publishing it again signals that the list of peers may have
            // changed.
            let sending_handle = mesh.post();
            messenger.send_replace(Some(sending_handle));

            tokio::select! {
                Ok(()) = self.nodes.changed() => {}
                Ok(()) = self.networks.changed() => {}
                _ = &mut stopped => break,
            }
        }
        annotation_writer.stop(SHUTDOWN_TIMEOUT).await;
    }

    /// Sets the peers of the transport (`mesh`) to the agents that other Nodes publish. `latest_annotation` is the
    /// value that this agent wants on its own Node.
    fn update_peer_list(&self, mesh: &Mesh, nodes: &Nodes, latest_annotation: &str) {
        // Peers need only the public key, so an outdated annotation with the right key will do.
        let own_annotation = match self.own_annotation_in(nodes) {
            Some(stored) if has_own_public_key(stored, mesh) => stored,
            _ => latest_annotation,
        };

        // The list is empty until the API server shows `own_annotation`, because peers would reject this agent until
        // then.
        let peers = self.discovered_peers(nodes, own_annotation);
        mesh.know(peers);
    }

    /// The peer annotation of this agent's Node, as the API server has stored it.
    fn own_annotation_in<'a>(&self, nodes: &'a Nodes) -> Option<&'a str> {
        let node = nodes.get(&self.node)?;
        node.peers.get(self.key).map(String::as_str)
    }

    /// Builds the JSON value of the Node annotation that tells peers how to reach and authenticate this agent.
    /// `claim_key` is the public key that signs its claims to Leases.
    fn annotation(&self, mesh: &Mesh, claim_key: Option<String>) -> String {
        let nodes = self.nodes.borrow();
        let node = nodes.as_ref().and_then(|nodes| nodes.get(&self.node));
        let networks = self.networks.borrow();
        let annotation = PeerAnnotation {
            port: self.port,
            key: mesh.key(),
            // The number of Lease shards.
            leases: self.leases,
            // `addresses` has the local addresses that the Node object does not list, and `internal` those that it
            // does.
            addresses: networks.addresses.clone(),
            networks: nodes.iter().flat_map(|nodes| networks.subnets_and_routers(nodes)).collect(),
            internal: node.map(|node| node.addresses.clone()).unwrap_or_default(),
            claims: claim_key,
        };
        serde_json::to_string(&annotation).expect("the annotation serializes to JSON")
    }

    /// The discovered peers. Empty until the API shows this agent's `own` annotation, without which peers would
    /// reject it.
    fn discovered_peers(&self, nodes: &Nodes, own: &str) -> Vec<Host> {
        if self.own_annotation_in(nodes) != Some(own) {
            return Vec::new();
        }

        let others = nodes.iter().filter(|(name, _)| **name != self.node);
        others.filter_map(|(name, node)| self.peer_on(name, node)).collect()
    }

    /// Reads from a Node's annotation how to reach its agent: the public key, and the port at each of the Node's
    /// addresses that is not a VIP. Returns `None` if the annotation is missing or invalid.
    fn peer_on(&self, name: &str, node: &Node) -> Option<Host> {
        let annotation_key = self.key;
        let annotation = node.peers.get(annotation_key)?;
        let PeerAnnotation { port, key: public_key, .. } = serde_json::from_str(annotation).ok()?;
        let addresses = node.addresses.iter().filter(|address| !self.vips.contains(address));
        let addresses = addresses.map(|address| (*address, port).into()).collect();
        Some(Host { name: name.to_owned(), key: public_key, addresses })
    }

    /// Opens the port for peer connections. Retries until it can be bound, since a previous agent may still be shutting
    /// down. Meanwhile the error is published on `last_error`, and logged when it changes.
    async fn listen_with_retries(
        &self,
        keys: Option<&Keys>,
        receiver: &Arc<dyn Receiver>,
        last_error: &watch::Sender<Option<String>>,
    ) -> Mesh {
        loop {
            match listen(&self.node, self.port, keys, receiver).await {
                Ok(mesh) => {
                    let had_failed = last_error.send_replace(None).is_some();
                    if had_failed {
                        info!("agents on other nodes can reach this one now");
                    }
                    return mesh;
                }
                Err(error) => {
                    let port = self.port;
                    let message =
                        format!("failed to listen on TCP port {port} (vip_peerport): {error}");
                    if last_error.borrow().as_ref() != Some(&message) {
                        warn!("agents on other nodes cannot reach this one: {message}");
                        last_error.send_replace(Some(message));
                    }
                }
            }
            sleep(BIND_RETRY_INTERVAL).await;
        }
    }
}

impl DiscoveryTask {
    /// The error that keeps peers from discovering this agent, if any.
    pub(super) fn last_error(&self) -> Option<String> {
        self.last_error.borrow().clone()
    }

    /// Stops the discovery task, which then removes this agent's annotation from its Node.
    pub(super) async fn stop(mut self) {
        let _ = self.stop_signal.send(());
        // The set has only that task, which spends up to `SHUTDOWN_TIMEOUT` on the removal.
        let _ = timeout(2 * SHUTDOWN_TIMEOUT, self.tasks.join_next()).await;
    }
}

fn has_own_public_key(annotation: &str, mesh: &Mesh) -> bool {
    serde_json::from_str::<PeerAnnotation>(annotation).is_ok_and(|peer| peer.key == mesh.key())
}

/// Opens `port` for peer connections on all addresses, since peers may use any of them. Without `keys`, the transport
/// gets a random key pair.
async fn listen(
    node: &str,
    port: u16,
    keys: Option<&Keys>,
    receiver: &Arc<dyn Receiver>,
) -> io::Result<Mesh> {
    let keys = match keys {
        Some(keys) => keys.clone(),
        None => Keys::random().map_err(io::Error::other)?,
    };

    match listen_on(Ipv6Addr::UNSPECIFIED.into(), port, node, &keys, receiver).await {
        // Fall back to IPv4 if IPv6 is unavailable.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            listen_on(Ipv4Addr::UNSPECIFIED.into(), port, node, &keys, receiver).await
        }
        listening => listening,
    }
}

async fn listen_on(
    address: IpAddr,
    port: u16,
    node: &str,
    keys: &Keys,
    receiver: &Arc<dyn Receiver>,
) -> io::Result<Mesh> {
    let protection = Protection::Keys(keys.clone());
    Mesh::listen_with(protection, node, (address, port).into(), Arc::clone(receiver)).await
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
    use kube_vip_quorum::transport::Keys;

    use super::*;
    use crate::sources::peer_annotation::services_leases;

    fn node(address: &str, peer: Option<&str>) -> Node {
        let addresses = ["10.0.0.100", address].map(|it| it.parse().unwrap()).to_vec();
        let peers = peer.map(|card| (PEER, card.to_owned())).into_iter().collect();
        Node { addresses, peers, ..Node::default() }
    }

    #[test]
    fn nodes_without_a_valid_key_are_ignored() {
        let key = Keys::random().unwrap().public();
        let card = format!(r#"{{"port":10001,"key":"{key}","colour":"blue"}}"#);
        let of = |key| Discovery {
            server: Access::default(),
            node: "n1".to_owned(),
            key,
            port: 10000,
            networks: watch::Sender::default().subscribe(),
            vips: vec!["10.0.0.100".parse().unwrap()],
            nodes: watch::channel(None).1,
            leases: 1,
        };
        let found = |nodes: &Nodes| of(PEER).discovered_peers(nodes, "own");
        let mut nodes: Nodes = [
            ("n1", node("10.0.0.1", None)),
            ("n2", node("10.0.0.2", Some(&card))),
            ("n3", node("10.0.0.3", None)),
            ("n4", node("10.0.0.4", Some(r#"{"port":10000,"key":"swordfish"}"#))),
            ("n5", node("10.0.0.5", Some("{"))),
        ]
        .map(|(name, node)| (name.to_owned(), node))
        .into();
        assert_eq!(found(&nodes), [], "nobody knows this host yet");
        nodes.insert("n1".to_owned(), node("10.0.0.1", Some("own")));
        let addresses = vec!["10.0.0.2:10001".parse().unwrap()];
        let known = Host { name: "n2".to_owned(), key, addresses };
        assert_eq!(found(&nodes), [known]);
        assert_eq!(
            of(SERVICES_PEER).discovered_peers(&nodes, "own"),
            [],
            "they serve something else"
        );
    }

    #[test]
    fn an_agent_publishes_its_shard_count() {
        let key = Keys::random().unwrap().public();
        let leases = |more: &str| {
            let card = format!(r#"{{"port":10001,"key":"{key}"{more}}}"#);
            services_leases(&Node { peers: [(SERVICES_PEER, card)].into(), ..Node::default() })
        };
        assert_eq!([leases(""), leases(r#","leases":8"#)], [Some(1), Some(8)]);
        assert_eq!(services_leases(&Node::default()), None);
        let card = PeerAnnotation {
            claims: None,
            port: 1,
            key,
            leases: 1,
            addresses: Vec::new(),
            internal: Vec::new(),
            networks: Vec::new(),
        };
        assert!(!serde_json::to_string(&card).unwrap().contains("leases"));
    }
}
