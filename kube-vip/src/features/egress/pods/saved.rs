//! The selected Pods as saved state.
//!
//! The result is saved rather than the Pod objects, because it includes the MAC addresses. Learning those again
//! could give a rule to another Pod that has taken over the address during the outage.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use kube_vip_kubernetes::pods::ClusterNetworks;
use kube_vip_kubernetes::saved::{Part, SavedState};
use kube_vip_kubernetes::services::Name;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::features::interface::send_if_changed;
use crate::view::{EgressPod, EgressPods, Mac};

#[derive(Clone, PartialEq, Deserialize, Serialize)]
struct SavedPods {
    pods: Vec<SavedPod>,
    networks: ClusterNetworks,
}

#[derive(Clone, PartialEq, Deserialize, Serialize)]
struct SavedPod {
    sandbox: (String, i64),
    services: Vec<Name>,
    addresses: BTreeMap<IpAddr, Option<([u8; 6], u32)>>,
}

/// Passes each value of `live` on to `sender`, and saves its Pods in `state` for a later agent.
///
/// While `live` has no Pods yet, as after a start during an outage of the API server, the Pods that an earlier agent
/// has saved are sent instead.
pub(super) async fn publish(
    state: &SavedState,
    mut live: watch::Receiver<EgressPods>,
    sender: &watch::Sender<Arc<EgressPods>>,
) {
    let saved_pods = Part::<SavedPods>::optional(state, "egress-pods");
    let mut saved_changes = saved_pods.subscribe();

    loop {
        let mut published = live.borrow_and_update().clone();
        if let Some(pods) = &published.pods {
            let pods = pods.iter().cloned().map(SavedPod::from).collect();
            saved_pods.set(SavedPods { pods, networks: published.networks.clone() });
        } else if let Some(SavedPods { pods, networks }) = saved_pods.get() {
            published.pods = Some(pods.into_iter().map(SavedPod::into_pod).collect());
            published.networks = networks;
        }
        send_if_changed(sender, Arc::new(published));

        tokio::select! {
            result = live.changed() => if result.is_err() { return },
            Ok(()) = saved_changes.changed() => {}
        }
    }
}

impl From<EgressPod> for SavedPod {
    /// Converts a Pod to its saved form, in which each MAC address is plain bytes.
    fn from(EgressPod { sandbox, services, addresses }: EgressPod) -> Self {
        let mut saved_addresses = BTreeMap::new();
        for (address, link) in addresses {
            saved_addresses.insert(address, link.map(|(Mac(mac), interface)| (mac, interface)));
        }
        Self { sandbox, services, addresses: saved_addresses }
    }
}

impl SavedPod {
    /// Converts a saved Pod back, turning the bytes of each MAC address into a [`Mac`].
    fn into_pod(self) -> EgressPod {
        let mut addresses = BTreeMap::new();
        for (address, link) in self.addresses {
            addresses.insert(address, link.map(|(mac, interface)| (Mac(mac), interface)));
        }
        EgressPod { sandbox: self.sandbox, services: self.services, addresses }
    }
}
