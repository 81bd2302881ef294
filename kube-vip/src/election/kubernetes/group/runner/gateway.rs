//! The default gateway as a witness, and as a second path between agents that a switch has separated.
//!
//! Both sides of such a cut may hear the gateway, and so would keep a Lease. Their claims then meet through it.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use kube_vip_base::cadence::{BEAT, rounds};

use super::super::link_check::{LinkChecker, source_address};
use super::Runner;
use crate::config::{Config, Protocol};
use crate::linux::frames;
use crate::sources::neighbours;
use crate::view::{Link, Mac};

/// Precedes a message that is sent through the gateway.
pub(super) const MARKER: &[u8] = b"via gateway";

const LOOKUP_INTERVAL: Duration = rounds(3.0);

#[derive(Default)]
pub(in super::super) struct Gateway {
    /// By interface.
    pub(super) macs: BTreeMap<u32, Mac>,
    paths: BTreeMap<String, Path>,
    next_lookup: Duration,
}

/// How an agent's messages arrive.
enum Path {
    Direct { at: Duration },
    Relayed,
}

/// The way to an agent through the gateway.
pub(super) struct Relay {
    pub(super) interface: u32,
    own_mac: Mac,
    gateway_mac: Mac,
    from: SocketAddr,
    to: SocketAddr,
}

impl Gateway {
    pub(super) fn hear_directly(&mut self, now: Duration, node: String) {
        self.paths.insert(node, Path::Direct { at: now });
    }

    pub(super) fn hear_relayed(&mut self, now: Duration, node: String) {
        // Once the link has healed, each message also comes directly. Both sides would otherwise relay for ever.
        let is_copy =
            matches!(self.paths.get(&node), Some(Path::Direct { at }) if now < *at + BEAT);
        if !is_copy {
            self.paths.insert(node, Path::Relayed);
        }
    }

    pub(super) fn is_only_path_from(&self, node: &str) -> bool {
        matches!(self.paths.get(node), Some(Path::Relayed))
    }

    /// `None` unless `to` shares one of the `links` with the gateway. The kernel routes all other messages anyway.
    pub(super) fn relay_to(
        &self,
        to: SocketAddr,
        links: &[Link],
        config: &Config,
    ) -> Option<Relay> {
        links.iter().find_map(|link| {
            let gateway_mac = *self.macs.get(&link.index)?;
            let source = source_address(link, to.ip(), |address| config.vips.contains(address))?;
            let from = SocketAddr::new(source, to.port());
            Some(Relay { interface: link.index, own_mac: link.mac, gateway_mac, from, to })
        })
    }
}

impl Relay {
    pub(super) fn frame(&self, message: &[u8]) -> Vec<u8> {
        const TTL: u8 = 64;

        let Self { from, to, .. } = *self;
        let datagram = frames::udp(from, to, &[MARKER, message].concat());
        let packet = frames::ip(from.ip(), to.ip(), Protocol::Udp as u8, TTL, &datagram);
        frames::ethernet(self.own_mac, self.gateway_mac, to.is_ipv4(), &packet)
    }
}

impl Runner {
    /// Asks the gateway until it has answered once, because after a cut it is too late to learn whether there is one.
    /// Forgets it when the VIPs' links no longer have a default route.
    pub(super) async fn look_for_gateway(&mut self, checker: &mut LinkChecker, now: Duration) {
        if now < self.gateway.next_lookup {
            return;
        }
        let links = self.vip_links();
        if links.is_empty() {
            return;
        }
        self.gateway.next_lookup = now + LOOKUP_INTERVAL;

        let Ok(mut gateways) = neighbours::gateways().await else { return };
        gateways.retain(|gateway| links.iter().any(|link| link.index == gateway.interface));

        if gateways.is_empty() {
            // A host that is cut off may lose a route that it has learned.
            self.shared.group.with(|group| {
                if !group.is_isolated(now) {
                    group.set_knows_gateway(false);
                    self.gateway.macs.clear();
                }
            });
        } else if self.gateway.macs.is_empty() {
            let config = self.shared.config.borrow().clone();
            let is_other_host =
                |address: &_| gateways.iter().all(|gateway| gateway.address != *address);
            let is_own = |address: &_| config.local_peer.addresses.contains(address);
            checker
                .probe_neighbours(&links, |address| is_other_host(address) && !is_own(address))
                .await;
        }
    }
}
