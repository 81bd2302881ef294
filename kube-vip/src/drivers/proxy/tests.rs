use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use socket2::{Domain, Socket, Type};

use super::Proxies;
use crate::plan::Proxy;
use crate::testing::namespace::{in_namespace, ip};

const PORT: u16 = 8080;

fn listen_on(proxies: &mut Proxies, address: Ipv4Addr) -> Vec<String> {
    let proxy =
        Proxy { name: "web".into(), here: true, trust: None, all_down: false, upstreams: vec![] };
    let errors = proxies.start_listeners(&BTreeMap::from([((address, PORT).into(), proxy)]));
    proxies.close_outdated();
    errors
}

/// Connects until `is_done`, and returns the number of refusals.
fn count_refusals(is_done: &AtomicBool) -> usize {
    let mut refusals = 0;
    while !is_done.load(Ordering::Relaxed) {
        let result = TcpStream::connect((Ipv4Addr::LOCALHOST, PORT));
        if result.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) {
            refusals += 1;
        }
    }
    refusals
}

#[test]
#[ignore = "needs root"]
fn a_port_that_changes_its_address_refuses_nobody() {
    in_namespace(|| async {
        ip("link set lo up");
        let mut proxies = Proxies::default();
        let mut failures = listen_on(&mut proxies, Ipv4Addr::LOCALHOST);

        let is_done = AtomicBool::new(false);
        let refusals = thread::scope(|scope| {
            let client = scope.spawn(|| count_refusals(&is_done));
            for _ in 0..200 {
                failures.extend(listen_on(&mut proxies, Ipv4Addr::UNSPECIFIED));
                failures.extend(listen_on(&mut proxies, Ipv4Addr::LOCALHOST));
            }
            is_done.store(true, Ordering::Relaxed);
            client.join().unwrap()
        });

        assert_eq!(failures, [""; 0]);
        assert_eq!(refusals, 0);
    });
}

#[test]
#[ignore = "needs root"]
fn another_programs_port_is_not_shared() {
    in_namespace(|| async {
        ip("link set lo up");
        let other = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        other.set_reuse_port(true).unwrap();
        other.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, PORT)).into()).unwrap();
        other.listen(1).unwrap();

        // A listener that leaves another address with the same port changes nothing.
        let mut proxies = Proxies::default();
        assert_eq!(listen_on(&mut proxies, Ipv4Addr::new(127, 0, 0, 2)), [""; 0]);

        let failures = listen_on(&mut proxies, Ipv4Addr::LOCALHOST);
        assert!(failures[0].contains("no other program uses the port"), "{failures:?}");
    });
}
