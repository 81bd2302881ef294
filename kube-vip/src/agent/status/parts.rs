//! Builds the status of one Service, and large statuses in chunks.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _};
use kube_vip_base::CowMap;
use tokio::sync::Mutex;

use super::services::{ports, services};
use super::{frontends, summary, summary_for, vips};
use crate::agent::state::State;
use crate::config::Service;
use crate::status::{LongStatus, Parts, Status};
use crate::text::{nearest, quote};

/// Entries converted per chunk. The main loop is blocked meanwhile.
const CHUNK_SIZE: usize = 128;

/// The status with only the Services that match `NAMESPACE/NAME`, `NAME` in any namespace or a VIP, and their
/// addresses and ports.
///
/// # Errors
/// No Service matches.
pub(in super::super) fn of_service(state: &State, asked: &str) -> Result<Status, String> {
    let (all, planned) = (&state.config.services, &state.desired.dataplane);
    let word = asked.trim().to_lowercase();
    let (namespace, name) = word.split_once('/').map_or((None, &*word), |(a, b)| (Some(a), b));
    let address = word.parse().ok();
    let is_selected = |it: &&Arc<Service>| {
        address.is_some_and(|address| it.vips.contains(&address))
            || *it.name.name == *name
                && namespace.is_none_or(|namespace| *it.name.namespace == *namespace)
    };
    let found: Vec<&Arc<Service>> = all.values().filter(is_selected).collect();
    if found.is_empty() {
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
    let names: BTreeSet<_> = found.iter().map(|it| it.name.to_string()).collect();
    Ok(Status {
        vips: vips(state, addresses.into_iter().filter_map(|it| Some((it, planned.vips.get(it)?)))),
        frontends: frontends(
            state,
            ports.iter().filter_map(|it| Some((it, planned.frontends.get(it)?))),
        ),
        services: services(state, found.into_iter()),
        ..summary_for(state, Some(&names))
    })
}

/// The status with only the ports and addresses of a configured load balancer.
pub(in super::super) fn of_balancer(state: &State, name: &str) -> Option<Status> {
    let planned = &state.desired.dataplane;
    let name = &state
        .config
        .load_balancers
        .iter()
        .find(|it| it.name.eq_ignore_ascii_case(name.trim()))?
        .name;
    let frontends = frontends(state, planned.frontends.iter().filter(|(_, it)| it.name == *name));
    let used =
        planned.vips.iter().filter(|(vip, _)| frontends.iter().any(|it| it.address == **vip));
    Some(Status { vips: vips(state, used), frontends, ..summary(state) })
}

/// Returns a chunked status, or `None` if the lists are short. Entries are taken from `now`; counters are read as
/// each chunk is sent.
pub(in super::super) fn in_parts(state: &Arc<Mutex<State>>, now: &State) -> Option<LongStatus> {
    let (all, planned) = (&now.config.services, &now.desired.dataplane);
    (all.len().max(planned.frontends.len()) > CHUNK_SIZE).then(|| LongStatus {
        head: summary(now),
        vips: parts(state, &planned.vips, |state, part| vips(state, part.iter().copied())),
        services: parts(state, all, |state, part| services(state, part.iter().map(|it| it.1))),
        frontends: parts(state, &planned.frontends, |state, part| {
            frontends(state, part.iter().copied())
        }),
    })
}

/// Converts map entries to status entries.
type Convert<K, V, T> = fn(&State, &[(&K, &V)]) -> Vec<T>;

fn parts<K, V, T>(
    state: &Arc<Mutex<State>>,
    all: &CowMap<K, V>,
    convert: Convert<K, V, T>,
) -> Parts<T>
where
    K: Clone + Send + Sync + 'static,
    V: Clone + Send + Sync + 'static,
    T: 'static,
{
    let (state, all) = (Arc::clone(state), all.clone());
    let starts = stream::iter((0..all.len()).step_by(CHUNK_SIZE));
    let part = move |start| {
        let (state, all) = (Arc::clone(&state), all.clone());
        async move {
            let state = state.lock().await;
            convert(&state, &all.iter().skip(start).take(CHUNK_SIZE).collect::<Vec<_>>())
        }
    };
    starts.then(part).boxed()
}
