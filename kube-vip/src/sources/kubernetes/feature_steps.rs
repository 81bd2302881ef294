//! The steps before and after the catalog, in which optional features take part.
//!
//! They visit only the Services that use a feature, so they run for incremental evaluations too.

use std::sync::Arc;

use kube_vip_kubernetes::services::{Name, Services};
use tokio::sync::watch;

use super::claims::interfaces;
use super::mistaken_edits::{Interfaces, MistakenEdits};
use super::network::{self, Context, Resolved};
use crate::config::{Config, FeatureData, FeatureValue};
use crate::plan::features::{self, Inputs};
use crate::sources::links::Links;

/// Passes what the features' drivers learn to the source.
#[derive(Default)]
pub(crate) struct Publisher {
    sender: watch::Sender<FeatureData>,
}

impl Publisher {
    /// Copies the current value of `values`, and each later one, into the data that the Kubernetes source receives from
    /// optional features. That data has one slot for each type, so no other feature may use `T`.
    pub(crate) fn publish<T>(&self, mut values: watch::Receiver<T>)
    where
        T: FeatureValue + Clone + Default + Eq,
    {
        let sender = self.sender.clone();
        forward(&mut values, &sender);

        tokio::spawn(async move {
            while values.changed().await.is_ok() {
                forward(&mut values, &sender);
            }
        });
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<FeatureData> {
        self.sender.subscribe()
    }
}

#[derive(Default)]
pub(super) struct FeatureSteps {
    /// All Services, as of the last evaluation.
    last_services: Services,
    /// The Services that use a feature.
    services_with_features: Services,
    placeholders: Vec<Name>,
    mistaken_edits: MistakenEdits,
    /// The catalog's last input and output.
    pub(super) last: Option<(Services, Config)>,
}

impl FeatureSteps {
    /// Prepares all Services for evaluation. Reverts edits that have made a served Service's annotations unusable, such
    /// as a mistyped interface. Then resolves the requests for DHCP and VLANs, using `network_context`.
    ///
    /// Some optional features need an address for themselves; `feature_inputs` decides which. Each gets a placeholder
    /// Service in the agent's `namespace` that requests the address.
    pub(super) fn resolve(
        &mut self,
        all: &Services,
        network_context: Context<'_>,
        feature_inputs: Inputs<'_>,
        links: &Links,
        namespace: &str,
    ) -> Resolved {
        let mut all = all.clone();
        let allowed = interfaces::allowed(network_context.rules, network_context.interface);
        let interfaces = Interfaces { links, allowed: allowed.as_deref() };
        let mistakes = self.mistaken_edits.revert(&mut all, &interfaces);

        self.track_feature_users(&all);
        let mut resolved = network::resolve(&all, &self.services_with_features, network_context);
        resolved.warnings.extend(mistakes);

        self.add_placeholders(&mut resolved.services, feature_inputs, namespace);
        resolved
    }

    /// Updates the list of Services that use DHCP, a VLAN or another optional feature, so that later steps need not
    /// visit the others. Only those of `all` Services that have changed since the last call are examined.
    fn track_feature_users(&mut self, all: &Services) {
        for change in self.last_services.changes(all) {
            let feature_user = change.new.filter(|service| {
                network::may_use_dhcp_or_vlan(service) || features::is_requested(service)
            });
            self.services_with_features.set(change.key, feature_user.cloned());
        }
        self.last_services = all.clone();
    }

    /// Adds the placeholder Services with which optional features request addresses, in the agent's `namespace`.
    /// Remembers their names, so that they can be removed after the evaluation.
    fn add_placeholders(&mut self, services: &mut Services, inputs: Inputs<'_>, namespace: &str) {
        self.placeholders.clear();
        for (name, service) in features::placeholders(inputs) {
            let name = Name { namespace: namespace.into(), name: name.into() };
            services.insert(name.clone(), Arc::new(service));
            self.placeholders.push(name);
        }
    }

    /// Completes `config` after the Services have been evaluated. Removes the placeholder Services, which only served
    /// to request addresses for optional features. Then adds those features' settings and warnings.
    ///
    /// `resolved` is the result of [`Self::resolve`]: the rewritten Services, and their DHCP clients and VLANs.
    pub(super) fn apply(
        &mut self,
        config: &mut Config,
        resolved: Resolved,
        network_context: Context<'_>,
        feature_inputs: Inputs<'_>,
    ) {
        // The next incremental evaluation starts from this state.
        self.last = Some((resolved.services.clone(), config.clone()));

        for name in &self.placeholders {
            config.services.remove(name);
        }
        resolved.apply(config, network_context);
        features::configure(&self.services_with_features, feature_inputs, config);
    }
}

/// Copies the latest of `values` into its slot in the features' shared data, and notifies the receivers if it differs.
fn forward<T>(values: &mut watch::Receiver<T>, sender: &watch::Sender<FeatureData>)
where
    T: FeatureValue + Clone + Default + Eq,
{
    let value = values.borrow_and_update();
    sender.send_if_modified(|data| data.set(value.clone()));
}
