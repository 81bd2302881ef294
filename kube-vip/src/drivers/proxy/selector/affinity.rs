//! Remembers each client's server, for one load balancer or for an `affinityGroup`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const MAX_CLIENTS: usize = 65_536;

/// A backend's address and port. In a group, whose ports differ, the number counts the backends at that address.
pub(super) type ServerId = (IpAddr, u16);

#[derive(Default)]
pub(super) struct Clients {
    by_address: HashMap<IpAddr, Entry>,
}

struct Entry {
    server: ServerId,
    expires_at: Instant,
    /// The client has reached this server. Until then it may go to any other.
    is_confirmed: bool,
}

impl Clients {
    pub(super) fn get(&self, client: IpAddr) -> Option<ServerId> {
        self.by_address.get(&client).map(|entry| entry.server)
    }

    /// Remembers `server` as the client's server for `lifetime`, for session affinity. A new client is ignored if the
    /// table is full.
    ///
    /// An entry is confirmed once the client has reached its server. It stays so only if the server is unchanged.
    pub(super) fn insert(&mut self, client: IpAddr, server: ServerId, lifetime: Duration) {
        let old = self.by_address.get(&client);
        let is_confirmed = old.is_some_and(|old| old.server == server && old.is_confirmed);

        if old.is_some() || self.by_address.len() < MAX_CLIENTS {
            let expires_at = Instant::now() + lifetime;
            self.by_address.insert(client, Entry { server, expires_at, is_confirmed });
        }
    }

    /// Records that `client` has connected to `server`, which binds it to that server if it is still the assigned one.
    pub(super) fn confirm(&mut self, client: IpAddr, server: ServerId) {
        if let Some(entry) = self.by_address.get_mut(&client)
            && entry.server == server
        {
            entry.is_confirmed = true;
        }
    }

    /// Whether a client is bound to its server, because a connection to that server has succeeded.
    ///
    /// If the table is full, a client without an entry also counts as bound. No other choice could be stored for it, so
    /// it stays with the server that its hash selects.
    pub(super) fn is_confirmed(&self, client: IpAddr) -> bool {
        match self.by_address.get(&client) {
            Some(entry) => entry.is_confirmed,
            None => self.by_address.len() >= MAX_CLIENTS,
        }
    }

    /// Lists the session affinity entries of the clients that have reached their server, each with that server and the
    /// time until it expires.
    pub(super) fn entries(&self) -> Vec<(IpAddr, ServerId, Duration)> {
        let now = Instant::now();
        let mut entries = Vec::new();
        for (client, entry) in self.by_address.iter().filter(|(_, entry)| entry.is_confirmed) {
            entries.push((*client, entry.server, entry.expires_at.saturating_duration_since(now)));
        }
        entries
    }

    pub(super) fn remove_expired(&mut self, now: Instant) {
        self.by_address.retain(|_, entry| entry.expires_at > now);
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

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn a_client_beyond_the_limit_does_not_count_as_new() {
        let address = |number: usize| IpAddr::from(Ipv4Addr::from_bits(number as u32));
        let mut clients = Clients::default();
        assert!(!clients.is_confirmed(address(MAX_CLIENTS)));

        for number in 0..=MAX_CLIENTS {
            clients.insert(address(number), (address(1), 80), Duration::from_hours(1));
        }
        assert!(clients.is_confirmed(address(MAX_CLIENTS)));
    }
}
