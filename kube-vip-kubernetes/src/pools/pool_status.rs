//! Writes the counters in the status of MetalLB's pools, once its controller no longer does.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube::Api;
use kube::api::{DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::policy::{Kind, Policy, PolicyWatch};
use super::service::Service;
use crate::client::{Access, LazyClient};
use crate::error::{self, LastError};
use crate::services::Name;

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

type Services = BTreeMap<Name, Service>;

/// Writes the address counters of MetalLB's pools whenever they change, and retries failures periodically. Never
/// returns, and does nothing unless MetalLB's objects are read.
pub(super) async fn publish(
    server: &Access,
    mut pools: PolicyWatch,
    mut services: watch::Receiver<Option<Services>>,
) {
    let Some(namespace) = &pools.sources.metallb else { return std::future::pending().await };
    let mut written = BTreeMap::new();
    let mut last_error = LastError::default();

    loop {
        sleep(MIN_INTERVAL).await;
        let wanted = match (&*pools.policy.borrow(), &*services.borrow_and_update()) {
            (Some(policy), Some(services)) => statuses(policy, services),
            _ => BTreeMap::new(),
        };
        write_changed(server, namespace, wanted, &mut written, &mut last_error).await;

        tokio::select! {
            // A pool may have been recreated without its status, so write all of them again.
            Ok(()) = pools.policy.changed() => written.clear(),
            _ = timeout(RETRY_INTERVAL, services.changed()) => {}
        }
    }
}

/// Writes each pool's `wanted` status unless `written` has it already, and records the successful writes there. Logs
/// each new error.
async fn write_changed(
    server: &Access,
    namespace: &str,
    wanted: BTreeMap<String, Value>,
    written: &mut BTreeMap<String, Value>,
    last_error: &mut LastError,
) {
    for (name, status) in wanted {
        if written.get(&name) == Some(&status) {
            continue;
        }

        let result = write(server, namespace, &name, &status).await;
        let error = result.err().map(|error| error::of_request(&error));
        if error.is_none() {
            written.insert(name, status);
        }
        last_error.note(
            error,
            |error| warn!(%error, "failed to write a pool's status"),
            /* recovered */ || (),
        );
    }
}

/// The counters of assigned and available addresses for each `IPAddressPool`, by name. Empty while MetalLB's controller
/// writes them, or the policy is only restored from saved state.
fn statuses(policy: &Policy, services: &Services) -> BTreeMap<String, Value> {
    let mut all = BTreeMap::new();
    if !policy.is_current || policy.metallb.as_ref().is_none_or(|metallb| metallb.has_controller) {
        return all;
    }

    let used: BTreeSet<IpAddr> =
        services.values().flat_map(|service| &service.ingress_ips).copied().collect();
    for usage in policy.usage(&used) {
        if usage.source != Kind::AddressPool.name() {
            continue;
        }

        let status = all.entry(usage.name).or_insert_with(|| {
            json!({ "assignedIPv4": 0, "assignedIPv6": 0, "availableIPv4": 0, "availableIPv6": 0 })
        });

        let available = i64::try_from(usage.size.saturating_sub(usage.used)).unwrap_or(i64::MAX);
        status[format!("assigned{}", usage.family)] = usage.used.into();
        status[format!("available{}", usage.family)] = available.into();
    }
    all
}

/// Merges `status` into the status of the `IPAddressPool` `name`, if that exists.
async fn write(server: &Access, namespace: &str, name: &str, status: &Value) -> kube::Result<()> {
    let client = LazyClient::new(server.clone()).client().await?;
    let api =
        Api::<DynamicObject>::namespaced_with(client, namespace, &Kind::AddressPool.resource());

    let patch = Patch::Merge(json!({ "status": status }));
    match api.patch_status(name, &PatchParams::default(), &patch).await {
        // kube-vip may still use a pool whose object was deleted. There is then no status to write.
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result.map(drop),
    }
}
