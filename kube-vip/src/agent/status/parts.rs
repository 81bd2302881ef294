//! Builds the status of one Service, and large statuses in chunks.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::stream::{self, StreamExt as _};
use kube_vip_base::CowMap;
use tokio::task::yield_now;

use super::services::{ports, services};
use super::{Snapshot, frontends, vips};
use crate::config::{Config, Service};
use crate::status::{LongStatus, Parts, Status};
use crate::text::{nearest, quote};

/// Entries converted per chunk.
const CHUNK_SIZE: usize = 128;

/// The Services that match `NAMESPACE/NAME`, `NAME` in any namespace or a VIP.
pub(super) fn select<'a>(config: &'a Config, asked: &str) -> Vec<&'a Arc<Service>> {
    let word = asked.trim().to_lowercase();
    let (namespace, name) = word.split_once('/').map_or((None, &*word), |(a, b)| (Some(a), b));
    let address = word.parse().ok();
    let is_selected = |it: &&Arc<Service>| {
        address.is_some_and(|address| it.vips.contains(&address))
            || *it.name.name == *name
                && namespace.is_none_or(|namespace| *it.name.namespace == *namespace)
    };
    config.services.values().filter(is_selected).collect()
}

/// The status with only the [selected](select) Services, and their addresses and ports.
///
/// # Errors
/// No Service matches.
pub(in super::super) fn of_service(snapshot: &Snapshot, asked: &str) -> Result<Status, String> {
    let (all, planned) = (&snapshot.config.services, &snapshot.desired.dataplane);
    let found = select(&snapshot.config, asked);
    if found.is_empty() {
        let word = asked.trim().to_lowercase();
        let name = word.split_once('/').map_or(&*word, |(_, name)| name);
        let names: Vec<&str> = all.keys().map(|it| &*it.name).collect();
        let near = nearest(name, &names).and_then(|near| all.keys().find(|it| *it.name == *near));
        let hint = near.map_or(
            "only those of type LoadBalancer are served, and `kube-vip status` lists them"
                .to_owned(),
            |near| format!("did you mean {near}?"),
        );
        return Err(format!("unknown Service {}; {hint}", quote(asked)));
    }
    let addresses: BTreeSet<_> = found.iter().flat_map(|it| &it.vips).collect();
    let ports: BTreeSet<_> = found.iter().flat_map(|it| ports(it)).collect();
    Ok(Status {
        vips: vips(
            snapshot,
            addresses.into_iter().filter_map(|it| Some((it, planned.vips.get(it)?))),
        ),
        frontends: frontends(
            snapshot,
            ports.iter().filter_map(|it| Some((it, planned.frontends.get(it)?))),
        ),
        services: services(snapshot, found.into_iter()),
        ..snapshot.head()
    })
}

/// The status with only the ports and addresses of a configured load balancer.
pub(in super::super) fn of_balancer(snapshot: &Snapshot, name: &str) -> Option<Status> {
    let planned = &snapshot.desired.dataplane;
    let name = &snapshot
        .config
        .load_balancers
        .iter()
        .find(|it| it.name.eq_ignore_ascii_case(name.trim()))?
        .name;
    let frontends =
        frontends(snapshot, planned.frontends.iter().filter(|(_, it)| it.name == *name));
    let used =
        planned.vips.iter().filter(|(vip, _)| frontends.iter().any(|it| it.address == **vip));

    let mut proxies = snapshot.summary.proxies.clone();
    proxies.retain(|proxy| *proxy.name == **name);
    Some(Status { vips: vips(snapshot, used), frontends, proxies, ..snapshot.head() })
}

/// Returns a chunked status, or `None` if the lists are short. Counters are read as each chunk is sent.
pub(in super::super) fn in_parts(snapshot: &Arc<Snapshot>) -> Option<LongStatus> {
    let (all, planned) = (&snapshot.config.services, &snapshot.desired.dataplane);
    (all.len().max(planned.frontends.len()) > CHUNK_SIZE).then(|| LongStatus {
        head: snapshot.head(),
        vips: parts(snapshot, &planned.vips, |it, part| vips(it, part.iter().copied())),
        services: parts(snapshot, all, |it, part| services(it, part.iter().map(|entry| entry.1))),
        frontends: parts(snapshot, &planned.frontends, |it, part| {
            frontends(it, part.iter().copied())
        }),
    })
}

/// Converts map entries to status entries.
type Convert<K, V, T> = fn(&Snapshot, &[(&K, &V)]) -> Vec<T>;

fn parts<K, V, T>(
    snapshot: &Arc<Snapshot>,
    all: &CowMap<K, V>,
    convert: Convert<K, V, T>,
) -> Parts<T>
where
    K: Clone + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
    T: Send + 'static,
{
    let (snapshot, all) = (Arc::clone(snapshot), all.clone());
    let starts = stream::iter((0..all.len()).step_by(CHUNK_SIZE));
    let part = move |start| {
        let part = convert(&snapshot, &Vec::from_iter(all.iter().skip(start).take(CHUNK_SIZE)));
        // The elections share this thread.
        yield_now().map(|()| part)
    };
    starts.then(part).boxed()
}
