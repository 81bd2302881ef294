use std::pin::pin;

use futures_util::FutureExt as _;

use super::*;
use crate::config::{Config, HttpBackend};
use crate::plan::Upstream;

const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

/// Gives the selector these keys, and a server at `10.0.0.N` for each weight.
fn configure(selector: &Arc<Selector>, keys: &str, weights: &[u16]) {
    let file = format!(
        "{{singleNode: true, interface: eth0, loadBalancers: [{{name: web, port: 80, forwardingMethod: proxy, {keys}}}]}}"
    );
    let config = Config::parse(&file, "", "host").unwrap();

    let mut upstreams = Vec::new();
    for (number, weight) in (1..).zip(weights) {
        let backend = HttpBackend {
            address: ([10, 0, 0, number], 80).into(),
            authority: String::new(),
            tls: false,
            prefix: String::new(),
            weight: *weight,
        };
        upstreams.push(Upstream { backend, excluded: false, health: None });
    }

    let proxy = Proxy { name: "web".into(), here: true, trust: None, all_down: false, upstreams };
    let settings = Settings::of_all(&config).remove("web").unwrap();
    selector.update(&proxy, settings, &mut Groups::default());
}

fn selector(keys: &str, weights: &[u16]) -> Arc<Selector> {
    let selector = Arc::default();
    configure(&selector, keys, weights);
    selector
}

fn assign(selector: &Arc<Selector>, client: IpAddr) -> ServerReservation {
    selector.assign(client, &[]).now_or_never().unwrap().ok().unwrap()
}

fn number(reservation: &ServerReservation) -> u8 {
    let IpAddr::V4(address) = reservation.server.target.address.ip() else { unreachable!() };
    address.octets()[3]
}

fn servers_of_clients(selector: &Arc<Selector>) -> Vec<u8> {
    (1..=60).map(|client| number(&assign(selector, [192, 0, 2, client].into()))).collect()
}

#[test]
fn round_robin_follows_the_weights() {
    let selector = selector("", &[1, 0, 2, 1]);
    let turns: Vec<_> = (0..8).map(|_| number(&assign(&selector, CLIENT))).collect();
    assert_eq!(turns, [3, 1, 4, 3, 3, 1, 4, 3]);
}

#[test]
fn source_moves_only_a_drained_servers_clients_and_returns_them() {
    const KEYS: &str = "algorithm: source";
    let selector = selector(KEYS, &[1, 1, 1]);
    let before = servers_of_clients(&selector);
    assert!((1..=3).all(|server| before.contains(&server)));

    configure(&selector, KEYS, &[1, 0, 1]);
    for (old, new) in before.iter().zip(servers_of_clients(&selector)) {
        assert_eq!(*old == new, *old != 2);
    }

    configure(&selector, KEYS, &[1, 1, 1]);
    assert_eq!(servers_of_clients(&selector), before);
}

#[tokio::test(start_paused = true)]
async fn the_queue_is_served_in_order() {
    let selector = selector("maxConnections: 1", &[1, 1]);
    let _first = assign(&selector, CLIENT);
    let second = assign(&selector, CLIENT);

    let mut early = pin!(selector.assign(CLIENT, &[]));
    let mut late = pin!(selector.assign(CLIENT, &[]));
    assert!(early.as_mut().now_or_never().is_none());
    assert!(late.as_mut().now_or_never().is_none());
    assert_eq!(selector.load().queued, 2);

    drop(second);
    let early = early.await.ok().unwrap();
    assert_eq!(number(&early), 2);
    assert_eq!(late.await.err(), Some(End::QueueTimeout));
    assert_eq!(selector.load().queued, 0);
}

#[tokio::test(start_paused = true)]
async fn a_sticky_client_waits_for_its_own_server_while_that_is_usable() {
    const KEYS: &str = "maxConnections: 1, algorithm: source";
    let selector = selector(KEYS, &[1, 1]);
    let open = assign(&selector, CLIENT);

    let mut waiting = pin!(selector.assign(CLIENT, &[]));
    assert!(waiting.as_mut().now_or_never().is_none());

    configure(&selector, KEYS, if number(&open) == 1 { &[0, 1] } else { &[1, 0] });
    assert_ne!(number(&waiting.await.ok().unwrap()), number(&open));
}

#[tokio::test(start_paused = true)]
async fn the_queue_outlasts_a_moment_without_servers() {
    const KEYS: &str = "maxConnections: 1";
    let selector = selector(KEYS, &[1, 0]);
    let _open = assign(&selector, CLIENT);

    let mut waiting = pin!(selector.assign(CLIENT, &[]));
    assert!(waiting.as_mut().now_or_never().is_none());

    configure(&selector, KEYS, &[0, 0]);
    configure(&selector, KEYS, &[0, 1]);
    assert_eq!(number(&waiting.await.ok().unwrap()), 2);
}

#[tokio::test(start_paused = true)]
async fn a_sticky_client_stops_waiting_when_the_last_server_leaves() {
    const KEYS: &str = "maxConnections: 1, algorithm: source";
    let selector = selector(KEYS, &[1]);
    let _open = assign(&selector, CLIENT);

    let mut waiting = pin!(selector.assign(CLIENT, &[]));
    assert!(waiting.as_mut().now_or_never().is_none());

    configure(&selector, KEYS, &[0]);
    assert_eq!(waiting.await.err(), Some(End::NoServer));
}

#[test]
fn a_successor_keeps_the_server_of_single() {
    const KEYS: &str = "algorithm: single";
    let old = selector(KEYS, &[0, 1]);
    assign(&old, CLIENT);

    let new = selector(KEYS, &[1, 1]);
    new.restore(old.sessions());
    assert_eq!(number(&assign(&new, CLIENT)), 2);
}

#[test]
fn a_successor_binds_only_clients_that_have_reached_their_server() {
    const KEYS: &str = "sessionAffinity: ClientIP";
    let old = selector(KEYS, &[1, 1]);
    let reservation = assign(&old, CLIENT);

    let new = selector(KEYS, &[1, 1]);
    new.restore(old.sessions());
    assert!(new.is_new_client(CLIENT));

    old.confirm(CLIENT, &reservation.server);
    new.restore(old.sessions());
    assert!(!new.is_new_client(CLIENT));
}

#[test]
fn a_predecessor_follows_the_successors_list() {
    let old = selector("", &[1]);
    let new = selector("", &[1, 1]);
    let mut verdicts = new.verdicts();
    verdicts.pop_first();

    old.follow(&verdicts);
    assert_eq!([number(&assign(&old, CLIENT)), number(&assign(&old, CLIENT))], [2, 2]);
}
