//! Client and server tests on loopback, including unauthenticated clients.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::cluster::NodeId;

const HOME: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Responds with the request's bytes reversed, and ignores the request "nothing".
struct Reverse {
    hello: Hello,
    handled: AtomicU64,
}

impl Handler for Reverse {
    fn hello(&self) -> Hello {
        self.hello.clone()
    }

    fn knows(&self, address: IpAddr) -> bool {
        address == HOME
    }

    fn handle(self: Arc<Self>, _: Arc<Hello>, mut request: Vec<u8>) -> ResponseFuture {
        Box::pin(async move {
            self.handled.fetch_add(1, Ordering::Relaxed);
            request.reverse();
            (request != b"gnihton").then_some(request)
        })
    }

    /// Responds after a delay, with a prefix that marks application messages.
    fn aside(self: Arc<Self>, _: Arc<Hello>, body: Vec<u8>) -> ResponseFuture {
        Box::pin(async move {
            sleep(Duration::from_millis(200)).await;
            Some([b"aside: ", &body[..]].concat())
        })
    }
}

fn hello(node: NodeId) -> Hello {
    Hello { versions: VERSIONS, cluster: None, node, name: format!("n{node}"), lease: 5 }
}

async fn server(protection: &Protection, limits: Limits, hello: Hello) -> (Server, Arc<Reverse>) {
    let handler = Arc::new(Reverse { hello, handled: AtomicU64::new(0) });
    let address = SocketAddr::new(HOME, 0);
    let server =
        Server::listen(address, protection.clone(), limits, Arc::clone(&handler)).await.unwrap();
    (server, handler)
}

fn client(address: SocketAddr, protection: &Protection, own: Hello) -> Client {
    Client::new(&[address], Some(1), protection, move || own.clone())
}

fn secret() -> Protection {
    Protection::Secret(Secret::random().unwrap().into())
}

/// Mutually trusted keys for n1 and n2.
fn keys() -> [Protection; 2] {
    let [n1, n2] = [(); 2].map(|()| Keys::random().unwrap());
    n1.list([(2, ("n2".to_owned(), n2.public()))].into());
    n2.list([(1, ("n1".to_owned(), n1.public()))].into());
    [n1, n2].map(Protection::Keys)
}

fn shared(protection: Protection) -> [Protection; 2] {
    [protection.clone(), protection]
}

#[tokio::test]
async fn requests_are_answered_on_every_lane() {
    for [ours, theirs] in [shared(secret()), keys(), shared(Protection::Insecure)] {
        let (server, handler) = server(&ours, Limits::default(), hello(1)).await;
        let client = client(server.address(), &theirs, hello(2));
        for lane in [Lane::Bulk, Lane::Urgent(0), Lane::Urgent(1)] {
            let answer = client.call(lane, b"abc".to_vec(), TEST_TIMEOUT).await;
            assert_eq!(answer, Ok(b"cba".to_vec()));
        }
        let long: Vec<u8> = (0..1_000_000u32).map(|n| n as u8).collect();
        let answer = client.call(Lane::Bulk, long.clone(), TEST_TIMEOUT).await.unwrap();
        assert!(answer.iter().rev().eq(&long));
        assert_eq!(client.met(), Some(hello(1)));
        assert_eq!(handler.handled.load(Ordering::Relaxed), 4);
        assert_eq!(server.refused(), 0);
    }
}

#[tokio::test]
async fn application_messages_do_not_block_the_connection() {
    let protection = secret();
    let (server, handler) = server(&protection, Limits::default(), hello(1)).await;
    let client = Arc::new(client(server.address(), &protection, hello(2)));
    let long = vec![7; MAX_APP_MESSAGE];
    let aside = {
        let (client, long) = (Arc::clone(&client), long.clone());
        tokio::spawn(async move { client.call(Lane::Aside, long, TEST_TIMEOUT).await })
    };
    for number in 0..20 {
        client.call(Lane::Urgent(number), b"abc".to_vec(), TEST_TIMEOUT).await.unwrap();
    }
    assert!(!aside.is_finished(), "it takes 200 ms");
    let answer = aside.await.unwrap().unwrap();
    assert_eq!(answer, [b"aside: ", &long[..]].concat());
    assert_eq!(handler.handled.load(Ordering::Relaxed), 20, "it is no request");
    let longer = vec![7; MAX_APP_MESSAGE + 1];
    let refused = client.call(Lane::Aside, longer, TEST_TIMEOUT).await;
    assert_eq!(refused, Err(CallError::TooLong(MAX_APP_MESSAGE + 1)));
}

#[tokio::test]
async fn concurrent_responses_match_their_requests() {
    let protection = secret();
    let (server, _) = server(&protection, Limits::default(), hello(1)).await;
    let client = Arc::new(client(server.address(), &protection, hello(2)));
    let calls = (0..300u32).map(|n| {
        let client = Arc::clone(&client);
        tokio::spawn(async move {
            let body = n.to_be_bytes();
            let answer = client.call(Lane::Urgent(0), body.to_vec(), TEST_TIMEOUT).await.unwrap();
            assert_eq!(answer, n.to_le_bytes());
        })
    });
    for call in calls.collect::<Vec<_>>() {
        call.await.unwrap();
    }
}

#[tokio::test]
async fn a_wrong_secret_is_reported_and_reaches_no_handler() {
    let (server, handler) = server(&secret(), Limits::default(), hello(1)).await;
    for protection in [secret(), Protection::Insecure] {
        let client = client(server.address(), &protection, hello(2));
        let error = client.call(Lane::Bulk, b"abc".to_vec(), TEST_TIMEOUT).await.unwrap_err();
        let text = error.to_string();
        assert!(text.contains("does not know the secret"), "{text}");
        assert_eq!(client.met(), None, "it has learned nothing");
    }
    assert_eq!(server.refused(), 2);
    assert_eq!(handler.handled.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn both_hosts_report_an_incompatibility() {
    let protection = secret();
    let later = Versions { oldest: 8, newest: 9 };
    let (server, handler) =
        server(&protection, Limits::default(), Hello { versions: later, ..hello(1) }).await;
    let client = client(server.address(), &protection, hello(2));
    let error =
        client.call(Lane::Bulk, b"abc".to_vec(), TEST_TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("n1 speaks version 8 to 9"), "{error}");
    assert_eq!((server.refused(), handler.handled.load(Ordering::Relaxed)), (1, 0));
}

#[tokio::test]
async fn an_unexpected_peer_is_rejected() {
    let protection = secret();
    let (server, handler) = server(&protection, Limits::default(), hello(1)).await;
    let own = || hello(2);
    let client = Client::new(&[server.address()], Some(7), &protection, own);
    let error =
        client.call(Lane::Bulk, b"abc".to_vec(), TEST_TIMEOUT).await.unwrap_err().to_string();
    assert!(error.contains("n1 has a different node ID"), "{error}");
    assert_eq!(handler.handled.load(Ordering::Relaxed), 0);
}

/// Proxies one connection to the server and returns the bytes that the client sent.
async fn record(listener: TcpListener, server: SocketAddr) -> Vec<u8> {
    let (mut near, _) = listener.accept().await.unwrap();
    let mut far = TcpStream::connect(server).await.unwrap();
    let (mut seen, mut sent, mut answered) = (Vec::new(), vec![0; 4096], vec![0; 4096]);
    loop {
        tokio::select! {
            length = near.read(&mut sent) => match length {
                Ok(length @ 1..) => {
                    seen.extend_from_slice(&sent[..length]);
                    far.write_all(&sent[..length]).await.unwrap();
                }
                _ => return seen,
            },
            length = far.read(&mut answered) => {
                near.write_all(&answered[..length.unwrap()]).await.unwrap();
            }
        }
    }
}

#[tokio::test]
async fn replay_is_refused() {
    for [ours, theirs] in [shared(secret()), keys()] {
        refuse_replay(&ours, &theirs).await;
    }
}

async fn refuse_replay(ours: &Protection, theirs: &Protection) {
    let (server, handler) = server(ours, Limits::default(), hello(1)).await;
    let listener = TcpListener::bind((HOME, 0)).await.unwrap();
    let through = listener.local_addr().unwrap();
    let recording = tokio::spawn(record(listener, server.address()));
    let client = client(through, theirs, hello(2));
    assert!(client.call(Lane::Bulk, b"abc".to_vec(), TEST_TIMEOUT).await.is_ok());
    drop(client);
    let recorded = recording.await.unwrap();
    assert_eq!(handler.handled.load(Ordering::Relaxed), 1);

    let mut replay = TcpStream::connect(server.address()).await.unwrap();
    replay.write_all(&recorded).await.unwrap();
    let mut answer = Vec::new();
    timeout(TEST_TIMEOUT, replay.read_to_end(&mut answer)).await.unwrap().unwrap();
    // The server sends only its handshake message, with a new ephemeral key.
    assert!(answer.len() < 400, "{}", answer.len());
    assert!(!answer.windows(2).any(|bytes| bytes == b"n1"), "and it says nothing");
    assert_eq!(handler.handled.load(Ordering::Relaxed), 1, "the request was not heard twice");
}

/// An eavesdropper can replay the first handshake message.
#[tokio::test]
async fn a_replayed_handshake_times_out() {
    for [ours, theirs] in [shared(secret()), keys()] {
        let limits = Limits { handshake: Duration::from_millis(300), ..Limits::default() };
        let (server, handler) = server(&ours, limits, hello(1)).await;
        let listener = TcpListener::bind((HOME, 0)).await.unwrap();
        let through = listener.local_addr().unwrap();
        let recording = tokio::spawn(record(listener, server.address()));
        let client = client(through, &theirs, hello(2));
        assert!(client.call(Lane::Bulk, b"abc".to_vec(), TEST_TIMEOUT).await.is_ok());
        drop(client);
        let recorded = recording.await.unwrap();
        let first = 2 + usize::from(u16::from_be_bytes([recorded[0], recorded[1]]));
        for more in [&[][..], &[0xff, 0xff], &[0, 32, 1, 2, 3]] {
            let refused = server.refused();
            let mut replay = TcpStream::connect(server.address()).await.unwrap();
            replay.write_all(&[&recorded[..first], more].concat()).await.unwrap();
            let began = Instant::now();
            let mut answer = Vec::new();
            let _ =
                timeout(TEST_TIMEOUT, replay.read_to_end(&mut answer)).await.expect("it is ended");
            assert!(began.elapsed() >= limits.handshake / 2, "{:?}", began.elapsed());
            assert_eq!(server.refused(), refused + 1);
        }
        assert_eq!(handler.handled.load(Ordering::Relaxed), 1);
    }
}

#[tokio::test]
async fn a_secret_is_rotated_host_by_host_and_the_old_one_is_then_rejected() {
    let [old, new] = [(); 2].map(|()| Secret::random().unwrap());
    let both: Secrets = format!("{} {}", new.text(), old.text()).parse().unwrap();
    let [ours, theirs] = [(); 2].map(|()| Keyring::from(old.clone()));
    let (server, _) = server(&Protection::Secret(ours.clone()), Limits::default(), hello(1)).await;
    let connect = |keyring: &Keyring| {
        let protection = Protection::Secret(keyring.clone());
        client(server.address(), &protection, hello(2))
    };
    let earlier = connect(&theirs);
    let ask = async |client: &Client| client.call(Lane::Bulk, b"ab".to_vec(), TEST_TIMEOUT).await;
    assert!(ask(&earlier).await.is_ok());
    // Either side may get the new secret first.
    theirs.set(both.clone());
    assert!(ask(&connect(&theirs)).await.is_ok() && ask(&earlier).await.is_ok());
    ours.set(both);
    assert!(ask(&connect(&theirs)).await.is_ok() && ask(&earlier).await.is_ok());
    let removed = connect(&Keyring::from(old));
    assert!(ask(&removed).await.is_ok());
    ours.set(new.into());
    // The connection that used the old secret is closed, and reconnecting fails.
    let deadline = Instant::now() + TEST_TIMEOUT;
    while ask(&removed).await.is_ok() {
        assert!(Instant::now() < deadline);
    }
    let error = ask(&removed).await.unwrap_err().to_string();
    assert!(error.contains("does not know the secret"), "{error}");
    while ask(&earlier).await.is_err() {
        assert!(Instant::now() < deadline);
    }
}

#[tokio::test]
async fn garbage_gets_no_answer() {
    for protection in [secret(), keys()[0].clone()] {
        refuse_garbage(&protection).await;
    }
}

async fn refuse_garbage(protection: &Protection) {
    let (server, handler) = server(protection, Limits::default(), hello(1)).await;
    let block = |length: u16| [&length.to_be_bytes()[..], &vec![0x5a; length.into()]].concat();
    let cases: [Vec<u8>; 5] = [
        b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n".to_vec(),
        vec![0; 64],
        block(1),
        block(200),
        block(1024),
    ];
    for (count, garbage) in cases.iter().enumerate() {
        let mut stream = TcpStream::connect(server.address()).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        let mut answer = Vec::new();
        let _ = timeout(TEST_TIMEOUT, stream.read_to_end(&mut answer)).await.unwrap();
        assert_eq!(answer, b"", "after {garbage:?}");
        assert_eq!(server.refused(), count as u64 + 1);
    }
    assert_eq!(handler.handled.load(Ordering::Relaxed), 0);
}

async fn stranger(to: SocketAddr, from: [u8; 4]) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(SocketAddr::from((from, 0))).unwrap();
    socket.connect(to).await.unwrap()
}

#[tokio::test]
async fn a_flood_of_half_open_connections_blocks_no_peer() {
    let protection = secret();
    let limits = Limits { half_open_strangers: 16, handshake: TEST_TIMEOUT, ..Limits::default() };
    let (server, _) = server(&protection, limits, hello(1)).await;
    let established = client(server.address(), &protection, hello(2));
    assert!(established.call(Lane::Bulk, b"abc".to_vec(), TEST_TIMEOUT).await.is_ok());
    let mut flood = Vec::new();
    for n in 0..200 {
        flood.push(stranger(server.address(), [127, 0, 0, 2 + n % 20]).await);
    }
    let deadline = Instant::now() + TEST_TIMEOUT;
    while server.refused() < 200 - 16 && Instant::now() < deadline {
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(server.refused(), 200 - 16, "the rest holds the places there are for strangers");
    let newcomer = client(server.address(), &protection, hello(3));
    for client in [&established, &newcomer] {
        let answer = client.call(Lane::Bulk, b"abc".to_vec(), Duration::from_secs(2)).await;
        assert_eq!(answer, Ok(b"cba".to_vec()));
    }
    // The per-address limit also applies to known peers; a new connection evicts the oldest.
    for _ in 0..20 {
        flood.push(stranger(server.address(), [127, 0, 0, 1]).await);
    }
    while server.refused() < 200 - 16 + 12 && Instant::now() < deadline {
        sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(server.refused(), 200 - 16 + 12);
    let another = client(server.address(), &protection, hello(4));
    for client in [&established, &newcomer, &another] {
        let answer = client.call(Lane::Urgent(0), b"abc".to_vec(), Duration::from_secs(2)).await;
        assert_eq!(answer, Ok(b"cba".to_vec()));
    }
    drop(flood);
}

#[tokio::test]
async fn a_slow_handshake_times_out() {
    let limits = Limits { handshake: Duration::from_millis(50), ..Limits::default() };
    let (server, _) = server(&secret(), limits, hello(1)).await;
    let mut stream = TcpStream::connect(server.address()).await.unwrap();
    stream.write_all(&[0, 200, 1]).await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(TEST_TIMEOUT, stream.read_to_end(&mut answer)).await.unwrap();
    assert_eq!((answer.len(), server.refused()), (0, 1));
}

#[tokio::test]
async fn an_unanswered_request_times_out_and_the_next_succeeds() {
    let protection = secret();
    let (server, _) = server(&protection, Limits::default(), hello(1)).await;
    let client = client(server.address(), &protection, hello(2));
    let within = Duration::from_millis(50);
    let answer = client.call(Lane::Bulk, b"nothing".to_vec(), within).await;
    assert_eq!(answer, Err(CallError::Timeout(within)));
    assert_eq!(client.call(Lane::Bulk, b"ab".to_vec(), TEST_TIMEOUT).await, Ok(b"ba".to_vec()));
}

#[tokio::test]
async fn a_client_reconnects_to_a_restarted_peer() {
    let protection = secret();
    let (mut server, _) = server(&protection, Limits::default(), hello(1)).await;
    let address = server.address();
    let client = client(address, &protection, hello(2));
    assert!(client.call(Lane::Urgent(0), b"a".to_vec(), TEST_TIMEOUT).await.is_ok());
    server.close().await;
    let error = client.call(Lane::Urgent(0), b"a".to_vec(), TEST_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::Broken | CallError::Unreachable { .. }), "{error}");
    let handler = Arc::new(Reverse { hello: hello(1), handled: AtomicU64::new(0) });
    let _server = Server::listen(address, protection, Limits::default(), handler).await.unwrap();
    let deadline = Instant::now() + TEST_TIMEOUT;
    while client.call(Lane::Urgent(0), b"a".to_vec(), TEST_TIMEOUT).await.is_err() {
        assert!(Instant::now() < deadline);
    }
}

#[tokio::test]
async fn an_unresponsive_peer_is_disconnected() {
    let listener = TcpListener::bind((HOME, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    // The server completes the handshake but never responds to a request.
    let mute = tokio::spawn(async move {
        let mut held = Vec::new();
        for _ in 0..2 {
            let (stream, _) = listener.accept().await.unwrap();
            held.push(connection::respond(stream, &Protection::Insecure, hello(1)).await.unwrap());
        }
        held
    });
    let client = client(address, &Protection::Insecure, hello(2));
    assert_eq!(
        client.call(Lane::Urgent(0), b"a".to_vec(), TEST_TIMEOUT).await,
        Err(CallError::Broken)
    );
    let second = client.call(Lane::Urgent(0), b"a".to_vec(), TEST_TIMEOUT).await;
    assert_eq!(second, Err(CallError::Broken));
    timeout(TEST_TIMEOUT, mute).await.expect("a second connection was made").unwrap();
}

#[tokio::test]
async fn a_large_message_outlasts_a_pause_of_its_receiver() {
    let protection = Protection::Insecure;
    let listener = TcpListener::bind((HOME, 0)).await.unwrap();
    let outgoing = connection::connect(listener.local_addr().unwrap()).await.unwrap();
    let (incoming, _) = listener.accept().await.unwrap();

    let (initiated, responded) = tokio::join!(
        connection::initiate(outgoing, &protection, Some(1), 0, hello(2)),
        connection::respond(incoming, &protection, hello(1)),
    );
    let (_answers, mut writer, _) = initiated.unwrap();
    let (mut reader, _writer, _) = responded.unwrap();

    let message = frame::Message { kind: frame::Kind::Request, number: 1, body: vec![7; 1 << 20] };
    let read_late = async {
        sleep(Duration::from_millis(1200)).await;
        timeout(TEST_TIMEOUT, reader.next()).await
    };
    let (sent, received) = tokio::join!(writer.send(&message), read_late);
    sent.unwrap();
    assert!(received.unwrap().unwrap().body == message.body);
}
