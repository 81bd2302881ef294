//! Connects the DHCP and UPnP drivers to the cluster and to the source.

use kube_vip_kubernetes::client::Access;
use kube_vip_kubernetes::events::Events;
use kube_vip_kubernetes::store::{DHCP_STORE, Store};
use tokio::sync::mpsc;

use crate::features::dhcp::Dhcp;
use crate::features::upnp::Upnp;
use crate::settings::{ElectionBackend, Lease, Manager};
use crate::sources::kubernetes::lease_name;
use crate::sources::{Change, Source};

/// Leases are recorded in the agent's namespace, except with Raft and etcd, which must work without the API server.
pub(super) fn dhcp(manager: &Manager, server: &Access) -> anyhow::Result<Dhcp> {
    let plane = manager.control_plane.as_ref().filter(|it| it.agreement == ElectionBackend::Lease);
    let lease = plane.map(|it| &it.lease).or(manager.services.as_ref().map(|it| &it.lease));
    let name = lease.map(|it| {
        lease_name(&Lease { namespace: None, name: DHCP_STORE.to_owned(), ..it.clone() })
    });
    let store = name.transpose()?.map(|name| Store::new(server.clone(), name));
    Ok(Dhcp::start(store, Events::start(server.clone(), &manager.node)))
}

/// With `enable_upnp`, each configuration passes the driver first, while the VIPs of deleted Services are still held.
pub(super) async fn upnp(manager: &Manager, server: &Access, source: &mut Source) -> Upnp {
    let upnp = Upnp::new(Events::start(server.clone(), &manager.node));
    if manager.services.as_ref().is_some_and(|it| it.upnp) {
        let (ports, (sender, receiver)) = (upnp.ports(), mpsc::channel(1));
        let mut changes = std::mem::replace(&mut source.changes, receiver);
        ports.configure(&source.config).await;
        tokio::spawn(async move {
            while let Ok(slot) = sender.reserve().await
                && let Some(change) = changes.recv().await
            {
                if let Ok(Change::All(config, _)) = &change {
                    ports.configure(config).await;
                }
                slot.send(change);
            }
        });
    }
    upnp
}
