//! How agents find each other that share nothing but a Kubernetes Lease: each writes its port and its
//! public key into an annotation on its Node, and talks with those whose it finds on the others'.
//!
//! So whoever may change a node's object speaks for that node. For everybody else the port is silent.
//!
//! Keys on Nodes need no shared secret, which the Go program's manifests lack, and whoever may change Nodes is
//! trusted already.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_kubernetes::annotation::Annotation;
use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::nodes::{Node, Nodes};
use kube_vip_quorum::mesh::{Host, Mesh};
use kube_vip_quorum::messaging::{Post, Receiver};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::peer_annotation::PeerAnnotation;

/// Between two tries to have the port.
const RETRY: Duration = Duration::from_secs(5);

/// At the end the API server gets so long to take the annotation away.
const PARTING: Duration = Duration::from_secs(1);

/// What an agent has to know to find the others.
pub struct Discovery {
    /// The way to the API server.
    pub server: Access,
    /// This node's name.
    pub node: String,
    /// The annotation's key, one for agents that serve the same.
    pub key: &'static str,
    /// Where this agent listens.
    pub port: u16,
    /// The addresses of this node that its object does not have.
    pub addresses: watch::Receiver<Vec<IpAddr>>,
    /// Addresses that are no certain node's.
    pub vips: Vec<IpAddr>,
    /// The nodes, as the API has them.
    pub nodes: watch::Receiver<Option<Nodes>>,
    /// How many Leases Services' addresses are spread over here.
    pub leases: u32,
}

/// This agent, as long as the others can find it.
pub(super) struct Presence {
    trouble: watch::Receiver<Option<String>>,
    end: oneshot::Sender<()>,
    tasks: JoinSet<()>,
}

impl Discovery {
    /// Begins. `post` has the way to the others, and `receiver` what they say.
    pub(super) fn start(
        self,
        post: watch::Sender<Option<Post>>,
        receiver: Arc<dyn Receiver>,
    ) -> Presence {
        let (end, ended) = oneshot::channel();
        let (told, trouble) = watch::channel(None);
        let mut tasks = JoinSet::new();
        tasks.spawn(self.run(post, receiver, told, ended));
        Presence { trouble, end, tasks }
    }

    async fn run(
        mut self,
        post: watch::Sender<Option<Post>>,
        receiver: Arc<dyn Receiver>,
        trouble: watch::Sender<Option<String>>,
        mut ended: oneshot::Receiver<()>,
    ) {
        let mesh = tokio::select! {
            mesh = self.listen(&receiver, &trouble) => mesh,
            _ = &mut ended => return,
        };
        let card = self.card(&mesh);
        let (server, nodes) = (self.server.clone(), self.nodes.clone());
        let annotation = Annotation::start(server, &self.node, (self.key, &card), nodes, trouble);
        post.send_replace(Some(mesh.post()));
        loop {
            let known = self.nodes.borrow_and_update().clone().unwrap_or_default();
            // The key identifies this agent, whichever of its addresses the API shows.
            let shown = known.get(&self.node).and_then(|it| it.peers.get(self.key));
            let is_own = |text: &&String| {
                serde_json::from_str(text).is_ok_and(|it: PeerAnnotation| it.key == mesh.key())
            };
            mesh.know(self.others(&known, shown.filter(is_own).unwrap_or(&card)));
            tokio::select! {
                Ok(()) = self.nodes.changed() => {}
                Ok(()) = self.addresses.changed() => annotation.set(self.card(&mesh)),
                _ = &mut ended => break,
            }
        }
        annotation.stop(PARTING).await;
    }

    fn card(&self, mesh: &Mesh) -> String {
        let (port, leases, addresses) = (self.port, self.leases, self.addresses.borrow().clone());
        serde_json::to_string(&PeerAnnotation { port, key: mesh.key(), leases, addresses })
            .expect("numbers and texts")
    }

    /// Whom this agent can talk with: nobody before the API shows its own `card`, since they would not
    /// know who it is.
    fn others(&self, nodes: &Nodes, own: &str) -> Vec<Host> {
        let card = |node: &Node| node.peers.get(self.key).cloned();
        if nodes.get(&self.node).and_then(card).as_deref() != Some(own) {
            return Vec::new();
        }
        let others = nodes.iter().filter(|(name, _)| **name != self.node);
        let found = others.filter_map(|(name, node)| {
            let PeerAnnotation { port, key, .. } = serde_json::from_str(&card(node)?).ok()?;
            let addresses = node.addresses.iter().filter(|address| !self.vips.contains(address));
            let addresses = addresses.map(|address| (*address, port).into()).collect();
            Some(Host { name: name.clone(), key, addresses })
        });
        found.collect()
    }

    /// Tries until the port can be had: another agent may be about to end.
    async fn listen(
        &self,
        receiver: &Arc<dyn Receiver>,
        trouble: &watch::Sender<Option<String>>,
    ) -> Mesh {
        loop {
            match listen(&self.node, self.port, receiver).await {
                Ok(mesh) => {
                    if trouble.send_replace(None).is_some() {
                        info!("agents on other nodes can reach this one now");
                    }
                    return mesh;
                }
                Err(error) => {
                    let port = self.port;
                    let told = format!("cannot listen at TCP port {port} (vip_peerport): {error}");
                    if trouble.borrow().as_ref() != Some(&told) {
                        warn!("agents on other nodes cannot reach this one: {told}");
                        trouble.send_replace(Some(told));
                    }
                }
            }
            sleep(RETRY).await;
        }
    }
}

impl Presence {
    /// Why the others do not find this agent.
    pub(super) fn trouble(&self) -> Option<String> {
        self.trouble.borrow().clone()
    }

    /// Has the others forget this agent.
    pub(super) async fn stop(mut self) {
        let _ = self.end.send(());
        let _ = timeout(2 * PARTING, self.tasks.join_next()).await;
    }
}

/// At all addresses of this host: others may know it by any of them.
async fn listen(node: &str, port: u16, receiver: &Arc<dyn Receiver>) -> io::Result<Mesh> {
    let at = |address: IpAddr| Mesh::listen(node, (address, port).into(), Arc::clone(receiver));
    match at(Ipv6Addr::UNSPECIFIED.into()).await {
        // There may be no IPv6 here.
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            at(Ipv4Addr::UNSPECIFIED.into()).await
        }
        listening => listening,
    }
}

#[cfg(test)]
mod tests {
    use kube_vip_kubernetes::annotation::{PEER, SERVICES_PEER};
    use kube_vip_quorum::transport::Keys;

    use super::*;
    use crate::peer_annotation::services_leases;

    fn node(address: &str, peer: Option<&str>) -> Node {
        let addresses = ["10.0.0.100", address].map(|it| it.parse().unwrap()).to_vec();
        let peers = peer.map(|card| (PEER, card.to_owned())).into_iter().collect();
        Node { addresses, peers, ..Node::default() }
    }

    #[test]
    fn whoever_has_no_key_or_nonsense_on_its_node_is_left_alone() {
        let key = Keys::random().unwrap().public();
        let card = format!(r#"{{"port":10001,"key":"{key}","colour":"blue"}}"#);
        let of = |key| Discovery {
            server: Access::default(),
            node: "n1".to_owned(),
            key,
            port: 10000,
            addresses: watch::channel(Vec::new()).1,
            vips: vec!["10.0.0.100".parse().unwrap()],
            nodes: watch::channel(None).1,
            leases: 1,
        };
        let found = |nodes: &Nodes| of(PEER).others(nodes, "own");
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
        assert_eq!(of(SERVICES_PEER).others(&nodes, "own"), [], "they serve something else");
    }

    #[test]
    fn an_agent_says_over_how_many_leases_it_spreads_addresses() {
        let key = Keys::random().unwrap().public();
        let leases = |more: &str| {
            let card = format!(r#"{{"port":10001,"key":"{key}"{more}}}"#);
            services_leases(&Node { peers: [(SERVICES_PEER, card)].into(), ..Node::default() })
        };
        assert_eq!([leases(""), leases(r#","leases":8"#)], [Some(1), Some(8)]);
        assert_eq!(services_leases(&Node::default()), None);
        let card = PeerAnnotation { port: 1, key, leases: 1, addresses: Vec::new() };
        assert!(!serde_json::to_string(&card).unwrap().contains("leases"));
    }
}
