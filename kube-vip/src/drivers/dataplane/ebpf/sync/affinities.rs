//! Writes `AFFINITIES`, which overrides the Maglev table for clients with session affinity.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;

use kube_vip_common::affinity::{Affinity, CLIENTS};
use kube_vip_common::frontend;
use kube_vip_common::rate::Client;
use kube_vip_common::settings::HAS_AFFINITIES;
use tracing::warn;

use super::delta::Delta;
use super::frontends::protocol_of;
use super::{MapSync, SyncError, map_error};
use crate::config::TransportAddr;
use crate::drivers::dataplane::ebpf::affinity::{Entries, Session, Sessions};
use crate::drivers::dataplane::ebpf::maps::Maps;
use crate::drivers::dataplane::ebpf::sys;
use crate::drivers::dataplane::ebpf::tables::TableSpec;

const MAP_NAME: &str = "AFFINITIES";

/// The written entries, by frontend and frontend id, then by client.
type Written = BTreeMap<(TransportAddr, u32), BTreeMap<IpAddr, Affinity>>;

/// The desired and written state of `AFFINITIES`.
#[derive(Default)]
pub(super) struct Affinities {
    sessions: Sessions,
    written: Written,
    /// The programs must consult the map, because it has entries.
    in_use: bool,
}

impl Affinities {
    /// The `SETTINGS` flag that enables affinity lookups, or 0.
    pub(super) fn flag(&self) -> u32 {
        if self.in_use { HAS_AFFINITIES } else { 0 }
    }
}

impl MapSync {
    /// A handle to the session affinity state.
    pub fn sessions(&self) -> Sessions {
        self.affinities.sessions.clone()
    }

    /// Restores the affinity sessions from the entries that a previous agent left in the eBPF map `AFFINITIES`, and
    /// removes the stale entries. That agent's frontends must be recovered first.
    pub(super) fn recover_affinities(&mut self, maps: &Maps) -> Result<(), SyncError> {
        let ports: BTreeMap<u32, TransportAddr> =
            self.frontend_entries.iter().map(|(port, frontend)| (frontend.id, *port)).collect();

        for (key, affinity) in read_entries(maps)? {
            let backend = maps.backends.get(&affinity.slot.backend(), 0).unwrap_or_default();
            let backend_protocol = protocol_of(backend.protocol.into());
            // The entry is stale if its frontend is gone, or its backend's protocol is not the frontend's.
            let port =
                ports.get(&key.frontend).filter(|(.., protocol)| *protocol == backend_protocol);
            let Some(&port) = port else {
                sys::remove(maps.affinities.as_fd(), MAP_NAME, &key)?;
                continue;
            };

            let client = key.address.to_ip();
            let server = (backend.address.to_ip(), backend.port).into();
            self.affinities.sessions.adopt(Session { port, client, server, seen: affinity.seen });

            let written = self.affinities.written.entry((port, key.frontend)).or_default();
            written.insert(client, affinity);
            self.affinities.in_use = true;
        }
        Ok(())
    }

    /// Adds entries to `AFFINITIES` for the clients with session affinity that the new Maglev tables would send to
    /// another backend. Returns the wanted entries of all frontends whose entries were outdated. Pass those to
    /// [`remove_affinities`](Self::remove_affinities) once the tables are installed.
    pub(super) fn add_affinities(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
        specs: &[(TransportAddr, Arc<TableSpec>)],
    ) -> Result<Vec<Entries>, SyncError> {
        let sessions = &self.affinities.sessions;
        for port in &delta.gone {
            sessions.remove_frontend(port);
        }
        for ((port, frontend), (_, spec)) in delta.changed.iter().zip(specs) {
            match frontend.affinity {
                frontend::Affinity::ClientIp => {
                    sessions.configure_frontend(*port, frontend.affinity_timeout, spec);
                }
                frontend::Affinity::None => sessions.remove_frontend(port),
            }
        }

        // Scan the flow maps first, so that the entries cover the most recent clients too.
        if sessions.has_outdated_entries()
            && let Err(error) = sessions.look()
        {
            warn!(%error, "failed to scan the flow maps; recent clients may lose session affinity");
        }

        let wanted_entries = sessions.take_outdated_entries();
        for entries in &wanted_entries {
            if let Err(error) = self.add_entries(maps, entries) {
                self.affinities
                    .sessions
                    .mark_outdated(wanted_entries.iter().map(|entries| entries.port));
                return Err(error);
            }
        }
        Ok(wanted_entries)
    }

    /// Writes a frontend's new and changed session affinity entries to the eBPF map `AFFINITIES`. New clients are
    /// skipped once the map is full. The first entry also sets the flag that makes the programs consult the map.
    fn add_entries(&mut self, maps: &mut Maps, entries: &Entries) -> Result<(), SyncError> {
        let Some(size) = entries.size else { return Ok(()) };
        if entries.by_client.is_empty() {
            return Ok(());
        }

        let id = self.frontend_ids.get_or_take(&(entries.port, size), "frontends")?;
        let mut entry_count: usize = self.affinities.written.values().map(BTreeMap::len).sum();
        let written = self.affinities.written.entry((entries.port, id)).or_default();

        let mut updates = Vec::new();
        for (client, affinity) in &entries.by_client {
            let known = written.get(client);
            if known == Some(affinity) {
                continue;
            }
            if known.is_none() {
                if entry_count >= CLIENTS {
                    continue;
                }
                entry_count += 1;
            }
            updates.push((*client, *affinity));
        }

        let keys: Vec<_> = updates.iter().map(|(client, _)| key(*client, id)).collect();
        let values: Vec<_> = updates.iter().map(|(_, affinity)| *affinity).collect();
        sys::update_batch(maps.affinities.as_fd(), MAP_NAME, &keys, &values)?;
        written.extend(updates);

        if !self.affinities.in_use {
            self.affinities.in_use = true;
            let mut settings = maps.settings.get(&0, 0).map_err(map_error("SETTINGS"))?;
            settings.flags |= HAS_AFFINITIES;
            maps.settings.set(0, settings, 0).map_err(map_error("SETTINGS"))?;
        }
        Ok(())
    }

    /// Removes the entries of `AFFINITIES` that are not among the `wanted_entries` of their frontend. Such a client's
    /// session has ended, or the new Maglev table selects its backend anyway.
    pub(super) fn remove_affinities(
        &mut self,
        maps: &Maps,
        wanted_entries: Vec<Entries>,
    ) -> Result<(), SyncError> {
        for Entries { port, size: table_size, by_client: wanted_by_client } in wanted_entries {
            // A frontend gets a new id when its table size changes. The size is `None` if it has lost session affinity.
            let current_id = table_size.and_then(|size| self.frontend_ids.get(&(port, size)));
            let written_by_id = self.affinities.written.range_mut((port, 0)..=(port, u32::MAX));
            for ((_, id), written_by_client) in written_by_id {
                let mut stale: Vec<IpAddr> = written_by_client.keys().copied().collect();
                // Entries under a former id of the frontend are all stale.
                if current_id == Some(*id) {
                    stale.retain(|client| !wanted_by_client.contains_key(client));
                }

                for client in stale {
                    sys::remove(maps.affinities.as_fd(), MAP_NAME, &key(client, *id))?;
                    written_by_client.remove(&client);
                }
            }
        }

        self.affinities.written.retain(|_, written_by_client| !written_by_client.is_empty());
        self.affinities.in_use = !self.affinities.written.is_empty();
        Ok(())
    }
}

fn read_entries(maps: &Maps) -> Result<Vec<(Client, Affinity)>, SyncError> {
    let mut entries = Vec::new();
    sys::read_batches(
        maps.affinities.as_fd(),
        MAP_NAME,
        |keys: &[Client], values: &[Affinity]| {
            for (key, value) in keys.iter().zip(values) {
                entries.push((*key, *value));
            }
        },
    )?;
    Ok(entries)
}

fn key(client: IpAddr, frontend: u32) -> Client {
    Client { address: client.into(), frontend, pad: 0 }
}
