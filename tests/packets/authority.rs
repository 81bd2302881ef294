//! Tests which peers may replicate which flows, by feeding wire messages to an agent's inbox backed by real maps.
//! Time is simulated.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kube_vip::Peers;
use kube_vip::dataplane::{Key, Records};
use kube_vip::plan::{DataPlane, ForwardingPath, Grant, Vip};
use kube_vip::view::{Mac, VipRole};
use tokio::sync::watch;

use super::cluster::*;
use super::frames::*;
use super::halfopen::establish;
use super::kernel::*;
use super::nat::{SERVER, SOURCE, tcp_from};

const THIRD: Mac = Mac([2, 0, 0, 0, 0, 3]);
const FOURTH: Mac = Mac([2, 0, 0, 0, 0, 4]);
const OTHER: At = At::Plain(10);
const HERE: At = At::Pod(1);
const ON_THIRD: At = At::On("third", 3);
/// Seconds after which all periods of grace are over.
const LONG: u64 = 61;
const GREETING: [u8; 2] = [2, 0];

async fn wait(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Only local backends get slots, so only stray entries cause forwarding.
fn plan(backends: &[At]) -> DataPlane {
    let mut frontend = frontend(false, backends);
    frontend
        .backends
        .values_mut()
        .filter(|it| it.way == ForwardingPath::Peer)
        .for_each(|it| it.weight = 0);
    let mut desired = nowhere([(tcp(false), frontend)].into());
    for (name, mac, last) in [("third", THIRD, 33), ("fourth", FOURTH, 34)] {
        let addresses = [false, true].map(|v6| At::Plain(last).address(v6).ip());
        desired.nodes.insert(name.to_owned(), node(false, mac, addresses));
    }
    desired
}

struct Agent {
    kernel: Kernel,
    records: Records,
    peers: Peers,
}

impl Agent {
    async fn start(owner: Option<&str>, backends: &[At]) -> Self {
        let mut kernel = Kernel::new(&plan(backends));
        let (replication_maps, records) = kernel.travels();
        let peers = Peers::start(watch::channel(None).1, replication_maps);
        let mut agent = Self { kernel, records, peers };
        agent.learn(owner, backends).await;
        agent
    }

    /// An agent past its grace periods, with `peer` owning the VIP.
    async fn settled(backends: &[At]) -> Self {
        let agent = Self::start(Some("peer"), backends).await;
        wait(LONG).await;
        agent
    }

    async fn learn(&mut self, owner: Option<&str>, backends: &[At]) {
        let desired = plan(backends);
        self.kernel.apply(&desired);
        let mut snapshot = self.kernel.snapshot(&desired);
        snapshot.uplink = Some((IFINDEX, HOST));
        let grant = (owner == Some("host")).then_some(Grant { epoch: 1 });
        let planned = Vip { grant, owner: owner.map(Into::into), ..Vip::default() };
        (snapshot.vips, snapshot.local) = ([(vip(false), planned)].into(), Some("host".into()));
        self.peers.set_snapshot(snapshot);
        wait(1).await;
    }

    /// Returns the incarnation in the response; a sender that sees a new one resends everything.
    async fn receive_from(&self, from: &str, message: &[u8]) -> Vec<u8> {
        let answer = self.peers.receiver().receive(from, message.to_vec()).await.unwrap();
        assert_eq!(answer[..2], [2, 0], "a refusal holds up none of the sender's other records");
        answer[2..].to_vec()
    }

    fn translates(&self, source: u16, server: At) -> bool {
        let key = Key::of((client(false), source).into(), (vip(false), PORT).into(), TCP);
        self.records.translation(&key).unwrap().is_some_and(|it| it.server == server.address(false))
    }

    async fn accepts_translation(&self, from: &str, source: u16, server: At) -> bool {
        self.receive_from(from, &translation(source, server)).await;
        self.translates(source, server)
    }

    /// The destination MAC address for a segment; the client's if it is reset.
    fn next_hop(&mut self, source: u16) -> Mac {
        let (_, frame) = self.kernel.run_xdp(&tcp_from(false, source, ACK, b"hello").frame());
        Mac(frame[..6].try_into().unwrap())
    }

    fn refused(&self) -> u64 {
        self.peers.report().refused
    }
}

fn end(address: SocketAddr) -> Vec<u8> {
    let IpAddr::V4(ip) = address.ip() else { panic!("{address} is not of IPv4") };
    [&ip.octets()[..], &address.port().to_be_bytes()].concat()
}

fn message(kind: u8, source: u16, fields: &[&[u8]]) -> Vec<u8> {
    let (client, vip) = (end((client(false), source).into()), end((vip(false), PORT).into()));
    [vec![2, kind, 4], client, vip, vec![TCP], fields.concat()].concat()
}

fn translation(source: u16, server: At) -> Vec<u8> {
    let server = end(server.address(false));
    message(1, source, &[&server, &source.to_be_bytes(), &[0, 3], &[0; 4], &CLIENT.0, &PLAIN.0])
}

fn stray(source: u16, age: u32) -> Vec<u8> {
    message(2, source, &[&age.to_be_bytes()])
}

fn session(server: At) -> Vec<u8> {
    message(4, 0, &[&end(server.address(false)), &[0; 4]])
}

#[tokio::test(start_paused = true)]
async fn translations_are_accepted_only_from_the_owner() {
    let agent = Agent::settled(&[SERVER]).await;
    assert!(!agent.accepts_translation("third", 1, SERVER).await);
    assert!(agent.accepts_translation("peer", 1, SERVER).await);
    assert!(!agent.accepts_translation("third", 1, OTHER).await);
    assert_eq!((agent.peers.report().translations, agent.refused()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn former_owners_are_trusted_for_a_while() {
    let mut agent = Agent::settled(&[SERVER]).await;
    for owner in [Some("third"), None, Some("fourth")] {
        agent.learn(owner, &[SERVER]).await;
    }
    assert!(
        agent.accepts_translation("peer", 1, SERVER).await
            && agent.accepts_translation("third", 2, SERVER).await
    );
    wait(LONG).await;
    assert!(
        !agent.accepts_translation("peer", 3, SERVER).await
            && agent.accepts_translation("fourth", 4, SERVER).await
    );
}

#[tokio::test(start_paused = true)]
async fn translations_wait_until_their_owner_is_known() {
    let mut agent = Agent::start(None, &[SERVER]).await;
    assert!(
        !agent.accepts_translation("peer", 1, SERVER).await
            && !agent.accepts_translation("fourth", 2, SERVER).await
    );
    agent.learn(Some("peer"), &[SERVER]).await;
    assert!(agent.translates(1, SERVER) && !agent.translates(2, SERVER));
    wait(LONG).await;
    let life = agent.receive_from("third", &translation(3, OTHER)).await;
    assert!(!agent.translates(3, OTHER));
    agent.learn(Some("third"), &[SERVER, OTHER]).await;
    assert!(agent.translates(3, OTHER));
    assert_eq!(agent.receive_from("third", &GREETING).await, life, "nothing was lost");
}

#[tokio::test(start_paused = true)]
async fn dropped_records_are_requested_again() {
    let mut agent = Agent::settled(&[SERVER]).await;
    let life = agent.receive_from("third", &translation(1, SERVER)).await;
    wait(LONG).await;
    let many = [vec![2, 1], translation(2, SERVER)[2..].repeat(500)].concat();
    for _ in 0..40 {
        agent.receive_from("fourth", &many).await;
    }
    for owner in ["third", "fourth"] {
        assert_eq!(agent.receive_from(owner, &GREETING).await, life);
        agent.learn(Some(owner), &[SERVER]).await;
        let next = agent.receive_from(owner, &GREETING).await;
        assert_ne!(next, life);
        assert_eq!(agent.receive_from(owner, &GREETING).await, next, "once");
    }
    assert!(!agent.translates(1, SERVER), "it has expired");
    assert_eq!(agent.peers.report().translations, 1 << 14);
}

#[tokio::test(start_paused = true)]
async fn a_new_owner_takes_the_connections_of_a_predecessor_that_it_never_saw() {
    let mut agent = Agent::settled(&[SERVER, OTHER]).await;
    assert!(
        agent.accepts_translation("peer", 1, SERVER).await
            && !agent.accepts_translation("third", 2, SERVER).await
    );
    agent.learn(Some("host"), &[SERVER, OTHER]).await;
    assert!(agent.translates(2, SERVER) && agent.accepts_translation("third", 3, SERVER).await);
    assert!(!agent.accepts_translation("third", 1, OTHER).await, "nothing is overwritten");
    assert!(!agent.accepts_translation("third", 4, At::Plain(11)).await);
    wait(5).await;
    assert!(!agent.accepts_translation("third", 5, SERVER).await);
}

#[tokio::test(start_paused = true)]
async fn removed_and_unknown_backends_keep_their_translations() {
    let gone_before_the_start = At::Plain(11);
    let mut agent = Agent::start(Some("peer"), &[SERVER, OTHER]).await;
    assert!(agent.accepts_translation("peer", 1, gone_before_the_start).await);
    agent.learn(Some("peer"), &[SERVER]).await;
    wait(LONG).await;
    assert!(agent.accepts_translation("peer", 2, OTHER).await);
    assert!(
        agent.accepts_translation("peer", 3, At::Plain(12)).await,
        "the owner's file may be newer"
    );
    assert_eq!(agent.refused(), 0);
}

#[tokio::test(start_paused = true)]
async fn strays_are_accepted_only_from_current_or_former_backend_hosts() {
    let mut agent = Agent::settled(&[HERE]).await;
    agent.receive_from("third", &stray(1, 0)).await;
    assert_ne!(agent.next_hop(1), THIRD);
    assert_eq!(agent.refused(), 1);
    agent.learn(Some("peer"), &[HERE, ON_THIRD]).await;
    assert_eq!(agent.next_hop(1), THIRD);
    agent.learn(Some("peer"), &[HERE]).await;
    wait(LONG).await;
    agent.receive_from("third", &stray(2, 0)).await;
    agent.receive_from("peer", &stray(3, 0)).await;
    assert_eq!([agent.next_hop(2), agent.next_hop(3)], [THIRD, PEER]);
}

#[tokio::test(start_paused = true)]
async fn a_stray_from_before_the_agents_start_displaces_nothing() {
    let mut agent = Agent::start(Some("peer"), &[HERE, ON_THIRD]).await;
    agent.kernel.set_clock(1);
    establish(&mut agent.kernel, false, HERE);
    agent.receive_from("fourth", &stray(SOURCE, 1)).await;
    assert_eq!(agent.kernel.flows(false).0, 1);
    agent.receive_from("fourth", &stray(1, 1)).await;
    assert_eq!(agent.next_hop(1), FOURTH, "its backend may have been removed before");
    agent.receive_from("third", &stray(1, 20)).await;
    agent.receive_from("fourth", &stray(1, 1)).await;
    assert_eq!((agent.next_hop(1), agent.refused()), (THIRD, 2));
}

#[tokio::test(start_paused = true)]
async fn sessions_are_accepted_only_from_the_backends_host() {
    let agent = Agent::settled(&[HERE, ON_THIRD]).await;
    let cases = [("third", ON_THIRD), ("peer", ON_THIRD), ("third", HERE), ("third", OTHER)];
    for (refused, (from, server)) in (0..).zip(cases) {
        agent.receive_from(from, &session(server)).await;
        assert_eq!(agent.refused(), refused, "{from} about {server:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_other_host_displaces_the_owners_list_of_unready_backends() {
    let mut agent = Agent::settled(&[SERVER]).await;
    let reported = agent.peers.owner_readiness();
    let under = |owner: &str| {
        let state = VipRole::Follower { owner: Some(owner.into()) };
        reported.borrow().counts(&[(vip(false), state)].into())
    };
    for (from, question) in [("peer", b'a'), ("third", b'b'), ("third", b'c')] {
        agent.receive_from(from, &[2, 3, 0, 1, question]).await;
    }
    assert_eq!((under("peer"), agent.refused()), (Some(["a".to_owned()].into()), 2));
    agent.learn(Some("third"), &[SERVER]).await;
    assert_eq!(under("third"), Some(["c".to_owned()].into()));
}
