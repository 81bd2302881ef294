//! Builds the status of one Service, and large statuses in chunks.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::bail;
use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use kube_vip_base::CowMap;
use tokio::task::yield_now;

use super::services::services;
use super::{Snapshot, frontends, vips};
use crate::config::{Config, Service};
use crate::status::{LongStatus, Parts, Status};
use crate::text::{nearest, quote};

/// Entries converted per chunk.
const CHUNK_SIZE: usize = 128;

/// The Services that match `NAMESPACE/NAME`, `NAME` in any namespace or a VIP.
pub(super) fn select<'a>(config: &'a Config, query: &str) -> Vec<&'a Arc<Service>> {
    let query = query.trim().to_lowercase();
    let (namespace, name) = split_name(&query);
    let address = query.parse().ok();

    let mut found = Vec::new();
    for service in config.services.values() {
        let has_address = address.is_some_and(|address| service.vips.contains(&address));
        let has_name = *service.name.name == *name
            && namespace.is_none_or(|namespace| *service.name.namespace == *namespace);
        if has_address || has_name {
            found.push(service);
        }
    }
    found
}

fn split_name(query: &str) -> (Option<&str>, &str) {
    match query.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, query),
    }
}

/// Advice for a query that matches no Service.
fn hint(config: &Config, query: &str) -> String {
    let query = query.trim().to_lowercase();
    let (_, name) = split_name(&query);
    let names: Vec<&str> = config.services.keys().map(|service| &*service.name).collect();

    if let Some(similar) = nearest(name, &names)
        && let Some(service) = config.services.keys().find(|service| *service.name == *similar)
    {
        return format!("did you mean {service}?");
    }
    "only those of type LoadBalancer are served, and `kube-vip status` lists them".to_owned()
}

/// The status with only the [selected](select) Services, and their addresses and ports.
///
/// # Errors
/// No Service matches.
pub(in crate::agent) fn of_service(snapshot: &Snapshot, query: &str) -> anyhow::Result<Status> {
    let found = select(&snapshot.config, query);
    if found.is_empty() {
        bail!("unknown Service {}; {}", quote(query), hint(&snapshot.config, query));
    }

    let planned = &snapshot.desired.dataplane;
    let addresses: BTreeSet<_> = found.iter().flat_map(|service| &service.vips).collect();
    let used_vips = addresses.into_iter().filter_map(|vip| Some((vip, planned.vips.get(vip)?)));

    let ports: BTreeSet<_> = found.iter().flat_map(|service| service.sockets()).collect();
    let used_frontends = ports.iter().filter_map(|port| Some((port, planned.frontends.get(port)?)));

    Ok(Status {
        vips: vips(snapshot, used_vips),
        frontends: frontends(snapshot, used_frontends),
        services: services(snapshot, found.into_iter()),
        ..snapshot.base_status()
    })
}

/// The status with only the ports, proxies and addresses of the configured load balancer `name`, whose case is ignored.
/// `None` if there is no such load balancer.
pub(in crate::agent) fn of_balancer(snapshot: &Snapshot, name: &str) -> Option<Status> {
    let planned = &snapshot.desired.dataplane;
    let mut balancers = snapshot.config.load_balancers.iter();
    let balancer = balancers.find(|balancer| balancer.name.eq_ignore_ascii_case(name.trim()))?;
    let name = &balancer.name;

    let own_frontends = planned.frontends.iter().filter(|(_, frontend)| frontend.name == *name);
    let frontends = frontends(snapshot, own_frontends);

    let addresses: BTreeSet<_> = frontends.iter().map(|frontend| frontend.address).collect();
    let own_vips = planned.vips.iter().filter(|(address, _)| addresses.contains(address));

    let mut proxies = snapshot.summary.proxies.clone();
    proxies.retain(|proxy| *proxy.name == **name);
    Some(Status { vips: vips(snapshot, own_vips), frontends, proxies, ..snapshot.base_status() })
}

/// Returns the status as streams of chunks, or `None` if it is small enough to send at once. Counters are read as each
/// chunk is sent.
pub(in crate::agent) fn as_chunks_if_long(snapshot: &Arc<Snapshot>) -> Option<LongStatus> {
    let planned = &snapshot.desired.dataplane;
    if snapshot.config.services.len() <= CHUNK_SIZE && planned.frontends.len() <= CHUNK_SIZE {
        return None;
    }

    // Each closure converts one chunk of a list into its status entries.
    Some(LongStatus {
        head: snapshot.base_status(),
        vips: stream_chunks(snapshot, &planned.vips, |snapshot, chunk| {
            vips(snapshot, chunk.iter().copied())
        }),
        services: stream_chunks(snapshot, &snapshot.config.services, |snapshot, chunk| {
            services(snapshot, chunk.iter().map(|(_, service)| *service))
        }),
        frontends: stream_chunks(snapshot, &planned.frontends, |snapshot, chunk| {
            frontends(snapshot, chunk.iter().copied())
        }),
    })
}

/// Converts map entries to status entries.
type Convert<K, V, T> = fn(&Snapshot, &[(&K, &V)]) -> Vec<T>;

/// A stream that converts `all` one chunk at a time, and yields to other tasks after each.
fn stream_chunks<K, V, T>(
    snapshot: &Arc<Snapshot>,
    all: &CowMap<K, V>,
    convert: Convert<K, V, T>,
) -> Parts<T>
where
    K: Clone + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
    T: Send + 'static,
{
    let snapshot = Arc::clone(snapshot);
    let all = all.clone();

    let chunk_starts = stream::iter((0..all.len()).step_by(CHUNK_SIZE));
    let parts = chunk_starts.then(move |start| {
        let chunk: Vec<_> = all.iter().skip(start).take(CHUNK_SIZE).collect();
        let part = convert(&snapshot, &chunk);

        // Yield before returning the chunk, so that an election task on this thread is not held up.
        yield_now().map(|()| part)
    });
    parts.boxed()
}
