//! Tests of the next-hop cache with synthetic netlink events.

use super::*;

const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

fn peer() -> IpAddr {
    [192, 0, 2, 2].into()
}

fn known() -> Table {
    let mut table = Table::default();
    table.set_targets(&[peer()].into());
    table.record_lookup(peer().into(), Route::OnLink { interface: 3 }, Neighbour::Known(MAC));
    table
}

fn entry(interface: u32, state: NeighbourState, mac: Option<Mac>) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.ifindex = interface;
    message.header.state = state;
    message.attributes.push(NeighbourAttribute::Destination(peer().into()));
    let mac = mac.map(|mac| NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    message.attributes.extend(mac);
    message
}

#[test]
fn only_neighbour_states_with_a_mac_are_resolved() {
    use NeighbourState as State;
    let neighbour = Hop::Neighbour { mac: MAC, interface: 3 };
    let unresolved = Hop::Unresolved { interface: 3 };
    for (state, mac, expected) in [
        (State::Reachable, Some(MAC), &neighbour),
        (State::Stale, Some(MAC), &neighbour),
        (State::Delay, Some(MAC), &neighbour),
        (State::Probe, Some(MAC), &neighbour),
        (State::Permanent, Some(MAC), &neighbour),
        (State::NoArp, Some(MAC), &neighbour),
        (State::NoArp, None, &unresolved),
        (State::NoArp, Some(Mac::default()), &unresolved),
        (State::Failed, Some(MAC), &unresolved),
        (State::Incomplete, None, &unresolved),
        (State::None, None, &unresolved),
    ] {
        let mut table = known();
        table.apply(&RouteNetlinkMessage::NewNeighbour(entry(3, state, mac)));
        assert_eq!(table.hops()[&peer()], *expected, "{state}");
    }
}

#[test]
fn a_garbage_collected_entry_is_used_until_it_is_resolved_again() {
    let mut table = known();
    let gone = entry(3, NeighbourState::Stale, Some(MAC));
    let effect = table.apply(&RouteNetlinkMessage::DelNeighbour(gone));
    assert_eq!(effect, Effect::Vanished(vec![peer().into()]));
    assert_eq!(table.hops(), known().hops());
    assert!(table.has_unresolved());
    table.apply(&RouteNetlinkMessage::NewNeighbour(entry(3, NeighbourState::Failed, None)));
    assert_eq!(table.hops()[&peer()], Hop::Unresolved { interface: 3 });
}

#[test]
fn entries_are_separate_for_each_link() {
    let mut table = known();
    table.apply(&RouteNetlinkMessage::NewNeighbour(entry(4, NeighbourState::Failed, None)));
    assert_eq!(table.hops(), known().hops());
}

#[test]
fn a_vxlan_forwarding_entry_is_not_taken_for_a_neighbour() {
    let mut table = known();
    let mut forwarding = entry(3, NeighbourState::Permanent, Some(Mac([2, 0, 0, 0, 0, 7])));
    forwarding.header.family = AddressFamily::Bridge;

    table.apply(&RouteNetlinkMessage::NewNeighbour(forwarding));

    assert_eq!(table.hops(), known().hops());
}

#[test]
fn only_routes_that_cover_an_address_trigger_a_lookup() {
    let route = |destination: Option<[u8; 4]>, length| {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        message.header.destination_prefix_length = length;
        let destination =
            destination.map(|bytes| RouteAttribute::Destination(IpAddr::from(bytes).into()));
        message.attributes.extend(destination);
        RouteNetlinkMessage::NewRoute(message)
    };
    for (message, expected) in [
        (route(None, 0), true),
        (route(Some([192, 0, 2, 0]), 24), true),
        (route(Some([192, 0, 2, 2]), 32), true),
        (route(Some([10, 244, 0, 0]), 16), false),
    ] {
        let mut table = known();
        table.apply(&message);
        assert_eq!(table.is_dirty(), expected, "{message:?}");
    }
}

#[test]
fn the_gateway_is_resolved_too() {
    let far: IpAddr = [203, 0, 113, 7].into();
    let routed = |mac| Hop::Routed { gateway: peer(), interface: 3, mac, mtu: None };
    let mut table = Table::default();
    table.set_targets(&[far].into());
    table.record_lookup(
        far.into(),
        Route::Via { gateway: peer(), interface: 3, mtu: None },
        Neighbour::Missing,
    );
    assert_eq!(table.hops(), [(far, routed(None))].into());
    let router = Target { address: peer(), router_interface: Some(3) };
    assert_eq!(table.dirty_targets(), [router]);
    table.record_lookup(router, Route::OnLink { interface: 3 }, Neighbour::Missing);
    assert_eq!(table.unresolved(), [router]);
    // An entry for the same address on another interface is ignored.
    table.apply(&RouteNetlinkMessage::NewNeighbour(entry(4, NeighbourState::Stale, Some(MAC))));
    assert_eq!(table.hops(), [(far, routed(None))].into());
    table.apply(&RouteNetlinkMessage::NewNeighbour(entry(3, NeighbourState::Stale, Some(MAC))));
    assert_eq!(table.hops(), [(far, routed(Some(MAC)))].into());
    // The gateway is dropped once no route uses it.
    table.record_lookup(far.into(), Route::None, Neighbour::Missing);
    table.drop_unused_routers();
    assert!(table.dirty_targets().is_empty() && !table.has_unresolved());
    assert!(table.known_neighbours().is_empty());
}

#[test]
fn a_deleted_entry_of_a_crowded_table_keeps_its_address_and_waits() {
    let mut table = known();
    let deleted = RouteNetlinkMessage::DelNeighbour(entry(3, NeighbourState::Stale, Some(MAC)));
    table.apply(&deleted);
    assert_eq!((table.unresolved(), table.evicted()), (vec![peer().into()], vec![]));
    let others = (0..EVICTION_THRESHOLD as u32).map(|host| IpAddr::V4((0x0a00_0000 + host).into()));
    table.set_targets(&others.chain([peer()]).collect());
    assert_eq!((table.unresolved(), table.evicted()), (vec![], vec![peer().into()]));
    assert_eq!(table.hops(), known().hops());
}
