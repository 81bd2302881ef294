//! Connects the egress source and driver to the cluster.

use kube_vip_kubernetes::pods::NodePods;
use kube_vip_kubernetes::store::{EGRESS_STORE, Store};

use super::Cluster;
use crate::agent::sources::Sources;
use crate::features::egress::Egress;
use crate::settings::Lease;
use crate::sources::kubernetes::lease_name;

impl Cluster {
    pub(in crate::agent) fn connect_egress(
        &self,
        sources: &mut Sources,
        driver: &Egress,
    ) -> anyhow::Result<()> {
        let (Some(services), node) = (&self.manager.services, &self.manager.node) else {
            return Ok(());
        };
        if services.egress.clean {
            driver.remove_leftovers();
        }
        let name = lease_name(&Lease {
            namespace: None,
            name: EGRESS_STORE.to_owned(),
            ..services.lease.clone()
        })?;
        sources.egress_ports = driver.claim_ports(Store::new(self.server.clone(), name), node);
        sources.follow_egress_pods(NodePods::new(
            self.server.clone(),
            services.namespace.clone(),
            node.clone(),
        ));
        Ok(())
    }
}
