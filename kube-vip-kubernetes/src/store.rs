//! Small records that agents share, as annotations of a Lease object that no one holds.
//!
//! A Lease is the only object that Go kube-vip's RBAC rules let an agent create.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
pub use kube_vip_types::store::{
    BALANCERS_STORE, DHCP_STORE, EGRESS_STORE, POOLS_STORE, SERVICE_STORES,
};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cache::{self, Cached};
use crate::client::{Access, LazyClient};
use crate::error;
use crate::freshness::Freshness;
use crate::lease::LeaseName;
use crate::objects::Lease;
use crate::saved::Spec;
use crate::saved::format::Format;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The object's annotations.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Entries(pub BTreeMap<String, String>);

/// Access to one such object.
pub struct Store {
    access: Access,
    server: LazyClient,
    name: LeaseName,
}

impl Store {
    /// Sends no request yet.
    pub fn new(access: Access, name: LeaseName) -> Self {
        Self { server: LazyClient::new(access.clone()), access, name }
    }

    /// Watches the annotations of the Lease that holds this store. The outer option is `None` until
    /// the first list, the inner one if the Lease does not exist.
    pub fn follow(&self) -> watch::Receiver<Option<Option<Entries>>> {
        let namespace = self.name.namespace.clone();
        let api = move |client| Api::namespaced(client, &namespace);

        // The annotations are also saved on disk, but the agent can start without that copy. While the copy is in use,
        // the API resource is reported as stale.
        let saved_name = self.name.name.trim_start_matches("kube-vip-");
        let spec = Spec::optional(saved_name).of(/* API resource */ "leases");
        cache::follow_saved::<Entries, _>(
            self.access.clone(),
            /* name in logs */ "shared records",
            (spec, Format::json()),
            api,
            cache::select_by_name(&self.name.name),
        )
    }

    /// Returns the handle that reports which watches are interrupted, and so may have outdated data.
    pub fn freshness(&self) -> &Freshness {
        self.access.freshness()
    }

    /// Changes the annotations atomically, calling `change` again after a conflict.
    ///
    /// # Errors
    /// The API server refused, or did not answer in time.
    pub async fn update(
        &mut self,
        change: impl Fn(&mut BTreeMap<String, String>),
    ) -> Result<(), String> {
        let error = match timeout(TIMEOUT, self.read_modify_write(change)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error::of_request(&error),
            Err(_) => format!("timeout after {TIMEOUT:?}"),
        };

        // This renews the API client, not the Lease: the next request reconnects with reloaded credentials.
        self.server.renew();
        Err(format!("failed to update Lease {}: {error}", self.name))
    }

    /// Reads the annotation `key` of the Lease that holds this store; `None` if either is missing.
    pub(crate) async fn read(&mut self, key: &str) -> kube::Result<Option<String>> {
        let api = Api::<Lease>::namespaced(self.server.client().await?, &self.name.namespace);
        let Some(mut lease) = api.get_opt(&self.name.name).await? else { return Ok(None) };
        Ok(lease.annotations_mut().remove(key))
    }

    /// Reads the Lease, applies `change` to its annotations and writes it back, until no conflict occurs. Creates the
    /// Lease if it is missing. Writes nothing if the annotations stay the same.
    async fn read_modify_write(
        &mut self,
        change: impl Fn(&mut BTreeMap<String, String>),
    ) -> kube::Result<()> {
        let LeaseName { namespace, name } = &self.name;
        let api = Api::<Lease>::namespaced(self.server.client().await?, namespace);

        loop {
            let metadata = api.get_opt(name).await?.map(|lease| lease.metadata).unwrap_or_default();
            let mut lease = Lease { metadata, spec: None };
            let before = lease.annotations().clone();
            change(lease.annotations_mut());
            if *lease.annotations() == before {
                return Ok(());
            }

            let exists = lease.metadata.name.is_some();
            lease.metadata.name = Some(name.clone());
            let result = if exists {
                api.replace(name, &PostParams::default(), &lease).await
            } else {
                api.create(&PostParams::default(), &lease).await
            };
            let is_conflict =
                matches!(&result, Err(kube::Error::Api(status)) if status.code == 409);
            if !is_conflict {
                return result.map(drop);
            }
        }
    }
}

impl Cached for Entries {
    type Object = Lease;
    type Name = ();

    fn name(_: &Lease) {}

    fn read(lease: &Lease) -> Option<Self> {
        Some(Self(lease.annotations().clone()))
    }
}
