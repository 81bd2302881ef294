//! Application messaging ([`Messenger`]) between hosts that do not form a quorum.
//!
//! Hosts either share a secret, or each process generates a key pair and the caller supplies the peers' public keys
//! from a trusted source.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use blake2::{Blake2s256, Digest as _};
use parking_lot::Mutex;

use crate::cluster::NodeId;
use crate::messaging::{Directory, Messenger, Receiver};
use crate::transport::{
    Client, Handler, Hello, Keys, Limits, Protection, PublicKey, ResponseFuture, Server, VERSIONS,
};

/// A peer in the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    pub key: PublicKey,
    pub addresses: Vec<SocketAddr>,
}

/// This host's endpoint in the mesh. Dropping it closes all connections.
pub struct Mesh {
    inner: Arc<Inner>,
    server: Server,
}

#[derive(PartialEq)]
struct Remote {
    name: String,
    addresses: Vec<SocketAddr>,
}

struct Inner {
    name: String,
    keys: Keys,
    protection: Protection,
    peers: Mutex<BTreeMap<NodeId, (Remote, Arc<Client>)>>,
    receiver: Arc<dyn Receiver>,
}

impl Mesh {
    /// Listens as the host `name`, with a new key pair and no peers.
    ///
    /// # Errors
    ///
    /// Binding the port or generating the key failed.
    pub async fn listen(
        name: &str,
        address: SocketAddr,
        receiver: Arc<dyn Receiver>,
    ) -> io::Result<Self> {
        let keys = Keys::random().map_err(io::Error::other)?;
        Self::listen_with(Protection::Keys(keys), name, address, receiver).await
    }

    /// Listens as the host `name`, with no peers yet. `protection` selects how peers authenticate, and `receiver`
    /// handles their messages.
    pub async fn listen_with(
        protection: Protection,
        name: &str,
        address: SocketAddr,
        receiver: Arc<dyn Receiver>,
    ) -> io::Result<Self> {
        let keys = match &protection {
            Protection::Keys(keys) => keys.clone(),
            // Peers do not check keys in these modes, but a mesh always has a key pair.
            Protection::Secret(_) | Protection::Insecure => {
                Keys::random().map_err(io::Error::other)?
            }
        };
        let inner = Inner {
            name: name.to_owned(),
            keys,
            protection: protection.clone(),
            peers: Mutex::default(),
            receiver,
        };

        let inner = Arc::new(inner);
        let server =
            Server::listen(address, protection, Limits::default(), Arc::clone(&inner)).await?;
        Ok(Self { inner, server })
    }

    /// The public key that peers need to authenticate this host.
    pub fn key(&self) -> PublicKey {
        self.inner.keys.public()
    }

    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// Number of rejected incoming connections.
    pub fn refused(&self) -> u64 {
        self.server.refused()
    }

    /// Sets the peers that this host knows, replacing the previous ones, and trusts only their public keys. Messages
    /// from other hosts are ignored.
    pub fn know(&self, hosts: Vec<Host>) {
        let mut trusted_keys = BTreeMap::new();
        let mut remotes = BTreeMap::new();
        for Host { name, key, addresses } in hosts {
            // A host's node ID is derived from its key and its name.
            let node_id: NodeId = key.number(&name);
            trusted_keys.insert(node_id, (name.clone(), key));
            remotes.insert(node_id, Remote { name, addresses });
        }

        // `list` replaces the trusted keys.
        self.inner.keys.list(trusted_keys);
        self.update_clients(remotes);
    }

    /// Sets the peers that this host knows, replacing the previous ones. Each is given by its name and addresses.
    ///
    /// Use this instead of [`Self::know`] if the hosts do not authenticate by public key. Their node IDs are then
    /// derived from their names alone.
    pub fn know_by_name(&self, hosts: impl Iterator<Item = (String, Vec<SocketAddr>)>) {
        let remotes =
            hosts.map(|(name, addresses)| (node_id_from_name(&name), Remote { name, addresses }));
        self.update_clients(remotes.collect());
    }

    /// Keeps one RPC client for each of `remotes`, and drops all others. A peer whose name or addresses have changed
    /// gets a new client.
    fn update_clients(&self, remotes: BTreeMap<NodeId, Remote>) {
        let mut peers = self.inner.peers.lock();
        peers.retain(|node, (remote, _)| remotes.get(node) == Some(remote));

        for (node, remote) in remotes {
            peers.entry(node).or_insert_with(|| {
                let client = self.inner.new_client(node, &remote.addresses);
                (remote, Arc::new(client))
            });
        }
    }

    /// Returns a handle for sending messages to peers.
    pub fn post(&self) -> Messenger {
        Messenger::new(MeshDirectory(Arc::clone(&self.inner)))
    }
}

/// The first eight bytes of the name's hash, as a big-endian number.
fn node_id_from_name(name: &str) -> NodeId {
    Blake2s256::digest(name).iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
}

impl Inner {
    fn new_client(&self, node: NodeId, addresses: &[SocketAddr]) -> Client {
        let own = self.hello();
        Client::new(addresses, Some(node), &self.protection, move || own.clone())
    }
}

/// The mesh's peers, as message recipients.
struct MeshDirectory(Arc<Inner>);

impl Directory for MeshDirectory {
    fn hosts(&self) -> BTreeMap<NodeId, String> {
        let peers = self.0.peers.lock();
        peers.iter().map(|(node, (host, _))| (*node, host.name.clone())).collect()
    }

    fn client(&self, host: NodeId) -> Option<Arc<Client>> {
        self.0.peers.lock().get(&host).map(|(_, client)| Arc::clone(client))
    }
}

impl Handler for Inner {
    /// This host's handshake message. Its node ID is derived from its name, and from its public key if peers check
    /// that.
    fn hello(&self) -> Hello {
        let node = match self.protection {
            // `number` hashes the key and the name into a node ID.
            Protection::Keys(_) => self.keys.public().number(&self.name),
            Protection::Secret(_) | Protection::Insecure => node_id_from_name(&self.name),
        };

        // A mesh holds no elections, so it has no cluster ID or lease duration.
        Hello { versions: VERSIONS, cluster: None, node, name: self.name.clone(), lease: 0 }
    }

    fn knows(&self, address: IpAddr) -> bool {
        let peers = self.peers.lock();
        let mut known = peers.values().flat_map(|(host, _)| &host.addresses);
        known.any(|known| known.ip() == address)
    }

    fn handle(self: Arc<Self>, _: Arc<Hello>, _: Vec<u8>) -> ResponseFuture {
        // A mesh serves no quorum RPCs.
        Box::pin(async { None })
    }

    /// Handles an application message, as opposed to a quorum RPC, by passing it to the mesh's receiver.
    fn aside(self: Arc<Self>, peer: Arc<Hello>, body: Vec<u8>) -> ResponseFuture {
        // A host may have been taken off the list since it connected.
        if !self.peers.lock().contains_key(&peer.node) {
            return Box::pin(async { None });
        }
        self.receiver.receive(&peer.name, body)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(10);

    /// Responds with the sender's name and message.
    #[derive(Default)]
    struct Echo(AtomicUsize);

    impl Receiver for Echo {
        fn receive(&self, from: &str, body: Vec<u8>) -> ResponseFuture {
            self.0.fetch_add(1, Ordering::Relaxed);
            let answer = [from.as_bytes(), b": ", &body[..]].concat();
            Box::pin(async { Some(answer) })
        }
    }

    async fn mesh(name: &str) -> (Mesh, Arc<Echo>) {
        let echo = Arc::new(Echo::default());
        let receiver = Arc::clone(&echo) as Arc<dyn Receiver>;
        let mesh = Mesh::listen(name, ([127, 0, 0, 1], 0).into(), receiver).await.unwrap();
        (mesh, echo)
    }

    fn host(mesh: &Mesh) -> Host {
        let (name, key) = (mesh.inner.name.clone(), mesh.key());
        Host { name, key, addresses: vec![mesh.address()] }
    }

    /// Sends a message to the only peer and returns the response.
    async fn ask(mesh: &Mesh) -> Result<String, String> {
        let post = mesh.post();
        let hosts: Vec<_> = post.hosts().into_keys().collect();
        let answer = post.send(hosts[0], b"hello".to_vec(), TEST_TIMEOUT).await;
        answer.map(|it| String::from_utf8(it).unwrap()).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn peers_with_known_keys_communicate_until_one_is_removed() {
        let ((n1, heard), (n2, _)) = (mesh("n1").await, mesh("n2").await);
        assert!(n1.post().hosts().is_empty());
        n1.know(vec![host(&n2)]);
        n2.know(vec![host(&n1)]);
        assert_eq!(ask(&n2).await.as_deref(), Ok("n2: hello"));
        assert_eq!(ask(&n1).await.as_deref(), Ok("n1: hello"));
        // A removed peer gets no response, even on an open connection.
        n1.know(Vec::new());
        let node = n2.post().hosts().into_keys().next().unwrap();
        let within = Duration::from_millis(200);
        assert!(n2.post().send(node, b"hello".to_vec(), within).await.is_err());
        assert_eq!((heard.0.load(Ordering::Relaxed), n1.refused()), (1, 0));
    }

    #[tokio::test]
    async fn an_unlisted_key_gets_no_reply_and_changes_nothing() {
        let ((n1, heard), (n2, _)) = (mesh("n1").await, mesh("n2").await);
        n1.know(vec![host(&n2)]);
        // An unlisted host, a host using a listed name, and a host listed with another host's key.
        let ((n3, _), (false_n2, _), (thief, _)) =
            (mesh("n3").await, mesh("n2").await, mesh("n4").await);
        n1.know(vec![host(&n2), Host { name: "n4".to_owned(), ..host(&n2) }]);
        for (count, stranger) in [&n3, &false_n2, &thief].into_iter().enumerate() {
            stranger.know(vec![host(&n1)]);
            let error = ask(stranger).await.unwrap_err();
            assert!(error.contains("unknown or outdated public key"), "{error}");
            assert_eq!((heard.0.load(Ordering::Relaxed), n1.refused()), (0, count as u64 + 1));
        }
        n2.know(vec![host(&n1)]);
        assert_eq!(ask(&n2).await.as_deref(), Ok("n2: hello"), "the theft does it no harm");
    }

    #[tokio::test]
    async fn nothing_is_sent_before_authentication() {
        let ((n1, heard), (n2, _), (old, _)) =
            (mesh("n1").await, mesh("n2").await, mesh("n1").await);
        n1.know(vec![host(&n2)]);
        // The key is stale: n1 has restarted, or another host has its address.
        n2.know(vec![Host { key: old.key(), ..host(&n1) }]);
        let error = ask(&n2).await.unwrap_err();
        assert!(error.contains("unknown or outdated public key"), "{error}");
        assert_eq!((heard.0.load(Ordering::Relaxed), n1.refused()), (0, 1));
        n2.know(vec![host(&n1)]);
        assert_eq!(ask(&n2).await.as_deref(), Ok("n2: hello"));
    }
}
