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
use super::{MapSync, SETTINGS_INDEX, SyncError, map_error, write_settings};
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

    /// Starts, updates or stops tracking the sessions of each frontend in `delta`, according to its session affinity.
    /// `specs` has the inputs of the Maglev tables of `delta.changed`, in the same order.
    fn configure_frontends(&self, delta: &Delta, specs: &[(TransportAddr, Arc<TableSpec>)]) {
        for port in &delta.gone {
            self.sessions.remove_frontend(port);
        }

        for ((port, frontend), (_, spec)) in delta.changed.iter().zip(specs) {
            match frontend.affinity {
                frontend::Affinity::ClientIp => {
                    self.sessions.configure_frontend(*port, frontend.affinity_timeout, spec);
                }
                frontend::Affinity::None => self.sessions.remove_frontend(port),
            }
        }
    }

    /// Sets the flag in the eBPF map `SETTINGS` that makes the programs consult `AFFINITIES`, unless it is set already.
    fn enable_lookups(&mut self, maps: &mut Maps) -> Result<(), SyncError> {
        if self.in_use {
            return Ok(());
        }
        self.in_use = true;

        let mut settings = maps.settings.get(&SETTINGS_INDEX, 0).map_err(map_error("SETTINGS"))?;
        settings.flags |= HAS_AFFINITIES;
        write_settings(maps, settings)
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
        let ports_by_id: BTreeMap<u32, TransportAddr> =
            self.frontend_entries.iter().map(|(port, frontend)| (frontend.id, *port)).collect();

        for (key, affinity) in read_entries(maps)? {
            let backend = maps.backends.get(&affinity.slot.backend(), 0).unwrap_or_default();
            let backend_protocol = protocol_of(backend.protocol.into());
            let port = match ports_by_id.get(&key.frontend) {
                Some(&port @ (_, _, protocol)) if protocol == backend_protocol => port,
                // The entry is stale: its frontend is gone, or its backend's protocol is not the frontend's.
                _ => {
                    sys::remove(maps.affinities.as_fd(), MAP_NAME, &key)?;
                    continue;
                }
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
    /// another backend.
    ///
    /// Returns the complete new set of entries for each frontend that needed an update. Once the tables are installed,
    /// pass them to [`retain_affinities`](Self::retain_affinities), which removes those frontends' other entries.
    pub(super) fn add_affinities(
        &mut self,
        maps: &mut Maps,
        delta: &Delta,
        specs: &[(TransportAddr, Arc<TableSpec>)],
    ) -> Result<Vec<Entries>, SyncError> {
        self.affinities.configure_frontends(delta, specs);

        let sessions = &self.affinities.sessions;

        // `look` scans the flow maps, so that the entries cover the most recent clients too.
        if sessions.has_outdated_entries()
            && let Err(error) = sessions.look()
        {
            warn!(%error, "failed to scan the flow maps; recent clients may lose session affinity");
        }

        // Compute the new entries of the frontends whose present ones are outdated.
        let wanted_entries = sessions.take_outdated_entries();
        for entries in &wanted_entries {
            if let Err(error) = self.write_affinities(maps, entries) {
                // Make the next update retry all of these frontends.
                let ports = wanted_entries.iter().map(|entries| entries.port);
                self.affinities.sessions.mark_outdated(ports);
                return Err(error);
            }
        }
        Ok(wanted_entries)
    }

    /// Writes a frontend's new and changed session affinity entries to the eBPF map `AFFINITIES`. New clients are
    /// skipped once the map is full. The first entry also sets the flag that makes the programs consult the map.
    fn write_affinities(&mut self, maps: &mut Maps, entries: &Entries) -> Result<(), SyncError> {
        // The table size is `None` if the frontend has lost session affinity.
        let Some(table_size) = entries.size else { return Ok(()) };
        if entries.by_client.is_empty() {
            return Ok(());
        }

        // Look up or allocate the frontend's id. It depends on the port and on the size of its Maglev table.
        let id = self.frontend_ids.get_or_take(&(entries.port, table_size), "frontends")?;
        let entries_in_map: usize = self.affinities.written.values().map(BTreeMap::len).sum();
        let map_capacity = CLIENTS;
        let free_entries = map_capacity.saturating_sub(entries_in_map);
        let written = self.affinities.written.entry((entries.port, id)).or_default();
        let updates = entries_to_write(&entries.by_client, written, free_entries);

        let keys: Vec<_> = updates.iter().map(|(client, _)| affinity_key(*client, id)).collect();
        let values: Vec<_> = updates.iter().map(|(_, affinity)| *affinity).collect();
        sys::update_batch(maps.affinities.as_fd(), MAP_NAME, &keys, &values)?;
        written.extend(updates);

        self.affinities.enable_lookups(maps)
    }

    /// Removes the entries of `AFFINITIES` that are not among the `wanted_entries` of their frontend. Such a client's
    /// session has ended, or the new Maglev table selects its backend anyway.
    pub(super) fn retain_affinities(
        &mut self,
        maps: &Maps,
        wanted_entries: Vec<Entries>,
    ) -> Result<(), SyncError> {
        for wanted in wanted_entries {
            self.remove_affinities_except(maps, &wanted)?;
        }

        self.affinities.written.retain(|_, by_client| !by_client.is_empty());
        self.affinities.in_use = !self.affinities.written.is_empty();
        Ok(())
    }

    /// Removes one frontend's entries from the eBPF map `AFFINITIES`, and from its copy in memory, except those of the
    /// `wanted` clients under the frontend's current id.
    fn remove_affinities_except(&mut self, maps: &Maps, wanted: &Entries) -> Result<(), SyncError> {
        let port = wanted.port;
        // A frontend gets a new id when its table size changes. The size is `None` if it has lost session affinity.
        let current_id = wanted.size.and_then(|size| self.frontend_ids.get(&(port, size)));

        let all_ids_of_port = (port, u32::MIN)..=(port, u32::MAX);
        for (&(_, id), written) in self.affinities.written.range_mut(all_ids_of_port) {
            let mut stale_clients: Vec<IpAddr> = written.keys().copied().collect();
            if current_id == Some(id) {
                stale_clients.retain(|client| !wanted.by_client.contains_key(client));
            }

            for client in stale_clients {
                sys::remove(maps.affinities.as_fd(), MAP_NAME, &affinity_key(client, id))?;
                written.remove(&client);
            }
        }
        Ok(())
    }
}

/// The `wanted` session affinity entries that differ from the `written` ones. Of the clients that have no entry yet,
/// only the first `free_entries` are included.
fn entries_to_write(
    wanted: &BTreeMap<IpAddr, Affinity>,
    written: &BTreeMap<IpAddr, Affinity>,
    mut free_entries: usize,
) -> Vec<(IpAddr, Affinity)> {
    let mut updates = Vec::new();
    for (client, affinity) in wanted {
        if let Some(old_affinity) = written.get(client) {
            if old_affinity != affinity {
                updates.push((*client, *affinity));
            }
        } else if free_entries > 0 {
            free_entries -= 1;
            updates.push((*client, *affinity));
        }
    }
    updates
}

/// Reads all entries of the eBPF map `AFFINITIES`.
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

fn affinity_key(client: IpAddr, frontend: u32) -> Client {
    Client { address: client.into(), frontend, pad: 0 }
}
