//! Remembers each client's server, for one load balancer or for an `affinityGroup`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const MAX_CLIENTS: usize = 65_536;

/// A backend's address and port. In a group, whose ports differ, the number counts the backends at that address.
pub(super) type ServerId = (IpAddr, u16);

/// Each client's server, and when that expires.
#[derive(Default)]
pub(super) struct Clients(HashMap<IpAddr, (ServerId, Instant)>);

impl Clients {
    pub(super) fn get(&self, client: IpAddr) -> Option<ServerId> {
        self.0.get(&client).map(|(server, _)| *server)
    }

    pub(super) fn insert(&mut self, client: IpAddr, server: ServerId, lifetime: Duration) {
        if self.0.len() < MAX_CLIENTS || self.0.contains_key(&client) {
            self.0.insert(client, (server, Instant::now() + lifetime));
        }
    }

    /// Each client, with its server and the time left.
    pub(super) fn entries(&self) -> Vec<(IpAddr, ServerId, Duration)> {
        let now = Instant::now();
        let mut entries = Vec::new();
        for (client, (server, until)) in &self.0 {
            entries.push((*client, *server, until.saturating_duration_since(now)));
        }
        entries
    }

    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.0.retain(|_, (_, until)| *until > now);
    }
}

#[derive(Default)]
pub(in super::super) struct Groups(BTreeMap<String, Arc<Mutex<Clients>>>);

impl Groups {
    pub(super) fn join(&mut self, name: &str) -> Arc<Mutex<Clients>> {
        Arc::clone(self.0.entry(name.to_owned()).or_default())
    }

    pub(in super::super) fn remove_unused(&mut self) {
        self.0.retain(|_, clients| Arc::strong_count(clients) > 1);
    }
}
