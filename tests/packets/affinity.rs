//! Tests session affinity across backend changes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use kube_vip::config::TransportAddr;
use kube_vip::dataplane::Session;
use kube_vip_common::frontend::Affinity;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

const CLIENTS: u16 = 100;

/// In Pods here, on a peer, and on a host without agent.
const FIRST: [At; 4] = [At::Pod(1), At::Pod(2), At::Peer, At::Plain(9)];

fn served(backends: &[At]) -> Frontends {
    let mut frontends = everywhere(backends);
    for frontend in frontends.values_mut() {
        frontend.affinity = Affinity::ClientIp;
        frontend.affinity_timeout = Duration::from_secs(10800);
    }
    frontends
}

fn client(v6: bool, number: u16) -> IpAddr {
    match v6 {
        true => Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, number).into(),
        false => Ipv4Addr::new(10, 9, 0, number as u8).into(),
    }
}

/// The backend that each client's next connection comes to.
fn chosen_backends(
    kernel: &mut Kernel,
    port: TransportAddr,
    backends: &[At],
    source: u16,
) -> BTreeMap<IpAddr, At> {
    let v6 = port.0.is_ipv6();
    let go = |number| {
        let client = client(v6, number);
        let syn = Packet::tcp(v6, (source, PORT), SYN, b"").between(client, port.0);
        let (verdict, out) = kernel.run_xdp(&syn.frame());
        let address = match v6 {
            true => IpAddr::from(<[u8; 16]>::try_from(&out[38..54]).expect("an address")),
            false => IpAddr::from(<[u8; 4]>::try_from(&out[30..34]).expect("an address")),
        };
        // Packets for a peer keep their destination IP.
        let to_peer = verdict == Verdict::Transmit && out[..6] == PEER.0;
        let is_it = |at: &&At| at.address(v6).ip() == address || to_peer && **at == At::Peer;
        let at = backends.iter().find(is_it);
        (client, *at.unwrap_or_else(|| panic!("{client} came to {address}: {verdict:?}")))
    };
    (0..CLIENTS).map(go).collect()
}

#[test]
fn clients_keep_their_backends_while_others_change() {
    for v6 in [false, true] {
        let port = tcp(v6);
        let mut kernel = Kernel::owning(&held(served(&FIRST)));
        let before = chosen_backends(&mut kernel, port, &FIRST, 1000);
        for at in FIRST {
            assert!(before.values().filter(|it| **it == at).count() > 10, "{before:?}");
        }
        let session = |(client, at): (&IpAddr, &At)| Session {
            port,
            client: *client,
            server: at.address(v6),
            seen: 100,
        };
        let came: Vec<_> = before.iter().map(session).collect();
        kernel.note(came.clone());

        let more = [&FIRST[..], &[At::Pod(3), At::Plain(8)]].concat();
        kernel.apply(&held(served(&more)));
        assert_eq!(chosen_backends(&mut kernel, port, &more, 2000), before);
        assert!(kernel.affinities() > 10, "some slots have moved");

        // A restarted agent recovers the sessions from the map.
        kernel.begin_anew();
        kernel.apply(&held(served(&more)));
        assert_eq!(chosen_backends(&mut kernel, port, &more, 3000), before);

        // The other sessions come from the flow entries.
        kernel.note(came);
        let fewer = [At::Pod(2), At::Peer, At::Plain(9), At::Pod(3)];
        kernel.apply(&held(served(&fewer)));
        for (client, at) in chosen_backends(&mut kernel, port, &fewer, 4000) {
            let known = before[&client];
            assert!(at == known || known == At::Pod(1), "{client}: {at:?} instead of {known:?}");
        }
        kernel.apply(&held(everywhere(&fewer)));
        assert_eq!(kernel.affinities(), 0);
    }
}
