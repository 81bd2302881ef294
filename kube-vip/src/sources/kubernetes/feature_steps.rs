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
    seen: Services,
    /// The Services that use a feature.
    members: Services,
    placeholders: Vec<Name>,
    mistaken_edits: MistakenEdits,
    /// The catalog's last input and output.
    pub(super) last: Option<(Services, Config)>,
}

impl FeatureSteps {
    /// Prepares all Services for evaluation. Reverts edits that are evidently mistakes, resolves the requests for
    /// network features such as DHCP, and adds placeholder Services in the agent's `namespace`, with which optional
    /// features request addresses.
    pub(super) fn resolve(
        &mut self,
        all: &Services,
        context: Context<'_>,
        inputs: Inputs<'_>,
        links: &Links,
        namespace: &str,
    ) -> Resolved {
        let mut all = all.clone();
        let allowed = interfaces::allowed(context.rules, context.interface);
        let interfaces = Interfaces { links, allowed: allowed.as_deref() };
        let mistakes = self.mistaken_edits.revert(&mut all, &interfaces);

        // Track the Services that use a feature, so that later steps need not visit the others.
        for change in self.seen.changes(&all) {
            let member = change
                .new
                .filter(|service| network::is_involved(service) || features::is_requested(service));
            self.members.set(change.key, member.cloned());
        }
        self.seen = all.clone();

        let mut resolved = network::resolve(&all, &self.members, context);
        resolved.warnings.extend(mistakes);

        self.placeholders.clear();
        for (name, service) in features::placeholders(inputs) {
            let name = Name { namespace: namespace.into(), name: name.into() };
            resolved.services.insert(name.clone(), Arc::new(service));
            self.placeholders.push(name);
        }
        resolved
    }

    /// Completes `config` after the Services have been evaluated: removes the placeholder Services that
    /// [`Self::resolve`] has added, and adds the settings and warnings of optional features.
    pub(super) fn apply(
        &mut self,
        config: &mut Config,
        resolved: Resolved,
        context: Context<'_>,
        inputs: Inputs<'_>,
    ) {
        // The next incremental evaluation starts from this state.
        self.last = Some((resolved.services.clone(), config.clone()));

        for name in &self.placeholders {
            config.services.remove(name);
        }
        resolved.apply(config, context);
        features::configure(&self.members, inputs, config);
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
