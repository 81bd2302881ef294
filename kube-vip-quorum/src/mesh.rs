//! Hosts that agree by other means than this crate's, and only carry messages to each other ([`Post`]).
//!
//! Each has a key pair of its own, for as long as it runs. Who the others are, and which keys they have,
//! they are told by somebody whom all of them believe.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::cluster::NodeId;
use crate::messaging::{Directory, Post, Receiver};
use crate::transport::{
    Answering, Client, Handler, Hello, Keys, Limits, Protection, PublicKey, Server, VERSIONS,
};

/// Another host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// Its name.
    pub name: String,
    /// Its key.
    pub key: PublicKey,
    /// Where it listens.
    pub addresses: Vec<SocketAddr>,
}

/// This host among the others. Dropping it ends all connections.
pub struct Mesh {
    inner: Arc<Inner>,
    server: Server,
}

struct Inner {
    name: String,
    keys: Keys,
    others: Mutex<BTreeMap<NodeId, (Host, Arc<Client>)>>,
    receiver: Arc<dyn Receiver>,
}

impl Mesh {
    /// Listens as the host of that name, with a new key. Nobody is known yet.
    ///
    /// # Errors
    ///
    /// The port is taken, or the kernel has no random numbers.
    pub async fn listen(
        name: &str,
        address: SocketAddr,
        receiver: Arc<dyn Receiver>,
    ) -> io::Result<Self> {
        let keys = Keys::random().map_err(io::Error::other)?;
        let protection = Protection::Keys(keys.clone());
        let inner = Inner { name: name.to_owned(), keys, others: Mutex::default(), receiver };
        let inner = Arc::new(inner);
        let server = Server::listen(address, protection, Limits::default(), Arc::clone(&inner));
        Ok(Self { server: server.await?, inner })
    }

    /// What the others have to know of this host.
    pub fn key(&self) -> PublicKey {
        self.inner.keys.public()
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.server.address()
    }

    /// How many connections were turned away at its port.
    pub fn refused(&self) -> u64 {
        self.server.refused()
    }

    /// These are the other hosts from now on. With nobody else a word is spoken.
    pub fn know(&self, hosts: Vec<Host>) {
        let hosts: BTreeMap<NodeId, Host> =
            hosts.into_iter().map(|host| (host.key.number(&host.name), host)).collect();
        let listed = hosts.iter().map(|(node, host)| (*node, (host.name.clone(), host.key)));
        self.inner.keys.list(listed.collect());
        let mut others = self.inner.others();
        others.retain(|node, (known, _)| hosts.get(node) == Some(known));
        for (node, host) in hosts {
            others.entry(node).or_insert_with(|| {
                let client = self.inner.client(node, &host.addresses);
                (host, Arc::new(client))
            });
        }
    }

    /// The way to the other hosts.
    pub fn post(&self) -> Post {
        Post::new(Others(Arc::clone(&self.inner)))
    }
}

impl Inner {
    fn client(&self, node: NodeId, addresses: &[SocketAddr]) -> Client {
        let (own, protection) = (self.hello(), Protection::Keys(self.keys.clone()));
        Client::new(addresses, Some(node), &protection, move || own.clone())
    }

    fn others(&self) -> MutexGuard<'_, BTreeMap<NodeId, (Host, Arc<Client>)>> {
        self.others.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whom this host can write to.
struct Others(Arc<Inner>);

impl Directory for Others {
    fn hosts(&self) -> BTreeMap<NodeId, String> {
        let others = self.0.others();
        others.iter().map(|(node, (host, _))| (*node, host.name.clone())).collect()
    }

    fn client(&self, host: NodeId) -> Option<Arc<Client>> {
        self.0.others().get(&host).map(|(_, client)| Arc::clone(client))
    }
}

impl Handler for Inner {
    fn hello(&self) -> Hello {
        Hello {
            versions: VERSIONS,
            cluster: None,
            node: self.keys.public().number(&self.name),
            name: self.name.clone(),
            // There are no votes to withhold.
            lease: 0,
        }
    }

    fn knows(&self, address: IpAddr) -> bool {
        let others = self.others();
        let mut known = others.values().flat_map(|(host, _)| &host.addresses);
        known.any(|known| known.ip() == address)
    }

    fn handle(self: Arc<Self>, _: Arc<Hello>, _: Vec<u8>) -> Answering {
        // These hosts have nothing to agree on.
        Box::pin(async { None })
    }

    fn aside(self: Arc<Self>, peer: Arc<Hello>, body: Vec<u8>) -> Answering {
        // A host may have been taken off the list since it connected.
        let is_known = self.others().contains_key(&peer.node);
        let answer = is_known.then(|| self.receiver.receive(&peer.name, body));
        Box::pin(async move {
            match answer {
                Some(answer) => answer.await,
                None => None,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    const LONG: Duration = Duration::from_secs(10);

    /// Answers with the sender's name and what he says.
    #[derive(Default)]
    struct Echo(AtomicUsize);

    impl Receiver for Echo {
        fn receive(&self, from: &str, body: Vec<u8>) -> Answering {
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

    /// What the only other host answers.
    async fn ask(mesh: &Mesh) -> Result<String, String> {
        let post = mesh.post();
        let hosts: Vec<_> = post.hosts().into_keys().collect();
        let answer = post.send(hosts[0], b"hello".to_vec(), LONG).await;
        answer.map(|it| String::from_utf8(it).unwrap()).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn hosts_that_know_each_others_keys_talk_until_one_is_taken_off_the_list() {
        let ((n1, heard), (n2, _)) = (mesh("n1").await, mesh("n2").await);
        assert!(n1.post().hosts().is_empty());
        n1.know(vec![host(&n2)]);
        n2.know(vec![host(&n1)]);
        assert_eq!(ask(&n2).await.as_deref(), Ok("n2: hello"));
        assert_eq!(ask(&n1).await.as_deref(), Ok("n1: hello"));
        // The connection is there, and says nothing more.
        n1.know(Vec::new());
        let node = n2.post().hosts().into_keys().next().unwrap();
        let within = Duration::from_millis(200);
        assert!(n2.post().send(node, b"hello".to_vec(), within).await.is_err());
        assert_eq!((heard.0.load(Ordering::Relaxed), n1.refused()), (1, 0));
    }

    #[tokio::test]
    async fn whoever_has_no_listed_key_gets_no_answer_and_changes_nothing() {
        let ((n1, heard), (n2, _)) = (mesh("n1").await, mesh("n2").await);
        n1.know(vec![host(&n2)]);
        // One who is not listed, one who takes a listed name, and one who lists a foreign key as his.
        let ((n3, _), (false_n2, _), (thief, _)) =
            (mesh("n3").await, mesh("n2").await, mesh("n4").await);
        n1.know(vec![host(&n2), Host { name: "n4".to_owned(), ..host(&n2) }]);
        for (count, stranger) in [&n3, &false_n2, &thief].into_iter().enumerate() {
            stranger.know(vec![host(&n1)]);
            let error = ask(stranger).await.unwrap_err();
            assert!(error.contains("does not know the other's key"), "{error}");
            assert_eq!((heard.0.load(Ordering::Relaxed), n1.refused()), (0, count as u64 + 1));
        }
        n2.know(vec![host(&n1)]);
        assert_eq!(ask(&n2).await.as_deref(), Ok("n2: hello"), "the theft does it no harm");
    }

    #[tokio::test]
    async fn a_host_is_not_told_anything_before_it_has_proved_its_key() {
        let ((n1, heard), (n2, _), (old, _)) =
            (mesh("n1").await, mesh("n2").await, mesh("n1").await);
        n1.know(vec![host(&n2)]);
        // Somebody else is at its address, or it has begun anew.
        n2.know(vec![Host { key: old.key(), ..host(&n1) }]);
        let error = ask(&n2).await.unwrap_err();
        assert!(error.contains("does not know the other's key"), "{error}");
        assert_eq!((heard.0.load(Ordering::Relaxed), n1.refused()), (0, 1));
        n2.know(vec![host(&n1)]);
        assert_eq!(ask(&n2).await.as_deref(), Ok("n2: hello"));
    }
}
