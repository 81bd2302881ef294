//! Tests that after any series of updates, the maps hold exactly the last configuration.

use std::collections::{BTreeMap, BTreeSet};

use kube_vip::config::TransportAddr;
use kube_vip::dataplane::server;
use kube_vip::plan::{DataPlane, ForwardingPath, Frontend};
use kube_vip_common::frontend::Protocol;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

const BACKENDS: [At; 7] =
    [At::Host, At::Pod(1), At::Pod(2), At::Pod(3), At::Peer, At::On("peer", 9), At::Plain(5)];

/// A deterministic PRNG (Marsaglia's xorshift).
struct Xorshift(u64);

impl Xorshift {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % limit as u64) as usize
    }

    fn frontend(&mut self, v6: bool) -> Frontend {
        let some: Vec<At> = BACKENDS.into_iter().filter(|_| self.below(3) > 0).collect();
        let mut frontend = frontend(v6, &some);
        for backend in frontend.backends.values_mut() {
            backend.weight = self.below(3).min(1) as u16;
            backend.excluded = self.below(4) == 0;
        }
        frontend
    }
}

/// The backends that are to be in the kernel, and whether they are down.
fn expected(desired: &DataPlane) -> BTreeMap<TransportAddr, bool> {
    let mut backends = BTreeMap::new();
    for ((.., protocol), frontend) in desired.frontends.iter() {
        for (address, backend) in &frontend.backends {
            let down = backends.entry(server(*protocol, *address)).or_insert(true);
            // A backend is up if any frontend considers it up.
            *down &= backend.excluded;
        }
    }
    backends
}

#[test]
fn a_series_of_changes_equals_the_last_one() {
    let mut dice = Xorshift(42);
    let mut desired = held(Frontends::new());
    let mut kernel = Kernel::new(&desired);
    for step in 0..400 {
        // Most frontends keep their identity, as in incremental plans.
        for _ in 0..=dice.below(3) {
            let v6 = dice.below(2) == 1;
            let protocol = [Protocol::Tcp, Protocol::Udp][dice.below(2)];
            let port: TransportAddr = (vip(v6), PORT + dice.below(3) as u16, protocol);
            match dice.below(5) {
                0 => desired.frontends.remove(&port),
                _ => desired.frontends.insert(port, dice.frontend(v6).into()),
            }
        }
        kernel.apply(&desired);
        assert_eq!(kernel.backends(), expected(&desired), "step {step}");
        let ports: BTreeSet<TransportAddr> = desired.frontends.keys().copied().collect();
        assert_eq!(kernel.frontends(), ports, "step {step}");
        let backends = desired.frontends.values().flat_map(|frontend| &frontend.backends);
        let mut here = backends.filter(|(_, backend)| backend.way == ForwardingPath::Here);
        assert!(here.all(|(address, _)| kernel.serves(*address)), "step {step}");
    }
}
