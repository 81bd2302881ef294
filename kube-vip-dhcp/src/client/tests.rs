use super::*;
use crate::message::Kind::{Decline, Discover, Rebind, Renew};

fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn offer(host: u8, server: u8) -> Offer {
    let server = Server { id: vec![10, 0, 0, server], next_hop: [2; 6] };
    Offer { address: [10, 0, 0, host].into(), server, lifetime: 80, renew: 0, rebind: 0 }
}

fn client(lease: Option<Lease>) -> Client {
    Client::new(Options { attempts: 2, probes: true, ..Options::default() }, lease, at(0))
}

/// The second and kind of each message up to `end`, without replies.
fn run(client: &mut Client, end: u64) -> Vec<(u64, Kind)> {
    let mut sent = Vec::new();
    while let now = client.due()
        && now <= at(end)
    {
        if let Some(Transmit::Message(request)) = client.poll(now) {
            sent.push((now.as_secs(), request.kind));
        }
    }
    sent
}

fn acknowledge(client: &mut Client, offer: &Offer, now: u64) {
    client.receive(Reply::Offer(offer.clone()), at(now));
    assert_eq!(run(client, now), [(now, Kind::Request)]);
    client.receive(Reply::Ack(offer.clone()), at(now));
}

#[test]
fn a_resumed_lease_is_renewed_rebound_and_expires() {
    let mut client = client(Some(Lease::new(offer(7, 1), at(0))));
    let mut sent = run(&mut client, 79);
    sent.retain(|(_, kind)| *kind != Discover);
    sent.dedup_by_key(|it| it.1);
    assert_eq!(sent, [(40, Renew), (70, Rebind)]);
    assert!(client.lease().is_some());
    assert_eq!(run(&mut client, 80).last(), Some(&(80, Discover)));
    assert_eq!(client.take_error(), Some(Error::Expired(offer(7, 1).address)));
    assert_eq!(client.lease(), None);
    let sent = run(&mut client, 3600);
    assert!(sent.windows(2).all(|it| it[1].0 - it[0].0 <= 17), "it must not give up: {sent:?}");
}

#[test]
fn a_new_client_pauses_after_its_attempts() {
    let mut client = client(None);
    assert_eq!(run(&mut client, 359).len(), 8);
    assert_eq!(client.take_error(), Some(Error::GaveUp(2)));
    assert_eq!(client.transaction(), None);
    assert!(!run(&mut client, 363).is_empty());
}

#[test]
fn repeated_declines_back_off() {
    let mut client = client(None);
    let offer = offer(7, 1);
    for now in [0, 10, 30, 70] {
        assert_eq!(run(&mut client, now), [(now, Discover)]);
        acknowledge(&mut client, &offer, now);
        assert_eq!(client.poll(at(now)), Some(Transmit::Probe(offer.address)));
        client.conflict(offer.address, at(now));
        assert_eq!(run(&mut client, now), [(now, Decline)]);
        assert_eq!(client.lease(), None);
    }
}

#[test]
fn an_unconfirmed_address_survives_a_second_server() {
    let ours = offer(7, 1);
    let other = offer(9, 2);
    let mut client = client(Some(Lease::unconfirmed(ours.address, at(60))));
    assert_eq!(run(&mut client, 0), [(0, Discover)]);
    client.receive(Reply::Offer(other.clone()), at(0));
    client.receive(Reply::Offer(ours.clone()), at(0));
    client.receive(Reply::Nak(other.server), at(0));
    acknowledge(&mut client, &ours, 0);
    assert_eq!(client.lease(), Some(&Lease::new(ours, at(0))));
    assert_eq!(client.take_error(), None);
}

#[test]
fn timers_are_ordered_whatever_the_server_sends() {
    let times = [0, 1, 50, 80, 81, u32::MAX];
    for (renew, rebind) in times.into_iter().flat_map(|one| times.map(|other| (one, other))) {
        let it = Lease::new(Offer { renew, rebind, ..offer(7, 1) }, at(0));
        assert!([at(1), it.renew_at, it.rebind_at, at(79)].is_sorted(), "{it:?}");
    }
}

#[test]
fn a_server_that_ignores_renewals_leases_the_address_anew() {
    let mut client = client(Some(Lease::new(offer(7, 1), at(0))));
    client.renew_by(at(10));
    assert_eq!(run(&mut client, 17), [(10, Renew), (12, Renew), (16, Discover)]);
    client.receive(Reply::Offer(offer(9, 2)), at(17));
    acknowledge(&mut client, &offer(7, 1), 17);
    assert_eq!(client.lease(), Some(&Lease::new(offer(7, 1), at(17))));
    assert_eq!(client.take_error(), None);
}

#[test]
fn a_refused_lease_is_kept_only_if_one_request_restores_it() {
    let ours = offer(7, 1);
    let refusal = Reply::Nak(ours.server.clone());
    for (reply, discover_at) in [
        (Some(Reply::Ack(ours.clone())), None),
        (Some(refusal.clone()), Some(41)),
        (None, Some(43)),
    ] {
        let mut client = client(Some(Lease::new(ours.clone(), at(0))));
        run(&mut client, 40);
        client.receive(refusal.clone(), at(40));
        assert_eq!(run(&mut client, 40), [(40, Kind::Request)]);
        reply.into_iter().for_each(|reply| client.receive(reply, at(40)));
        assert_eq!(run(&mut client, 43).first().copied(), discover_at.map(|at| (at, Discover)));
        assert_eq!(client.take_error(), discover_at.map(|_| Error::Revoked(ours.address)));
        assert_eq!(client.options.hint, Some(ours.address));
    }
}
