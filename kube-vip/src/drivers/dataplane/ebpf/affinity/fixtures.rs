//! The frontend, tables and sessions that the unit tests share.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use kube_vip_common::hash;
use kube_vip_common::table::TableSize;

use super::{Entries, Session, Sessions};
use crate::config::{Protocol, TransportAddr};
use crate::drivers::dataplane::ebpf::tables::{Entry, TableSpec};

pub(super) const PORT: TransportAddr =
    (IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100)), 80, Protocol::Tcp);
pub(super) const DAY: Duration = Duration::from_secs(86400);

pub(super) fn server(number: u8) -> SocketAddr {
    ([10, 1, 0, number], 8080).into()
}

fn client(number: u8) -> IpAddr {
    [10, 9, 0, number].into()
}

pub(super) fn table_spec(servers: &[u8]) -> Arc<TableSpec> {
    let entry = |number: &u8| Entry {
        address: server(*number).ip(),
        port: 8080,
        weight: 1,
        is_down: false,
        backend: (*number).into(),
        node: 1 + u16::from(number % 3),
    };
    let entries: Vec<_> = servers.iter().map(entry).collect();
    Arc::new(TableSpec::new(TableSize::default(), 7, &entries, None))
}

/// The backend that the maps select for a client.
pub(super) fn selected_backend(table_spec: &TableSpec, entries: &Entries, client: IpAddr) -> u32 {
    let own = hash::of_client(table_spec.seed, client).slot(table_spec.size.slots());
    let own = table_spec.table().slots[own as usize];
    entries.by_client.get(&client).map_or(own, |entry| entry.slot.instead_of(own)).backend()
}

/// Creates 100 sessions, each with the backend in its client's slot.
pub(super) fn visited(servers: &[u8]) -> (Sessions, Vec<Session>) {
    let sessions = Sessions::default();
    let table_spec = table_spec(servers);
    sessions.configure_frontend(PORT, DAY, &table_spec);
    let nobody = sessions.take_outdated_entries().remove(0);
    let came = (0..100).map(|number| {
        let client = client(number);
        let server = server(selected_backend(&table_spec, &nobody, client) as u8);
        Session { port: PORT, client, server, seen: 100 }
    });
    let came: Vec<_> = came.collect();
    sessions.note(came.clone(), true);
    assert_eq!(sessions.news().len(), 100);
    assert!(sessions.take_outdated_entries().is_empty(), "no client is displaced");
    (sessions, came)
}
