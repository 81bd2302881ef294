//! Reports the address pools' usage and problems. The Kubernetes source applies their policy.

mod report;

use anyhow::Result;
use kube_vip_kubernetes::pools::PoolUsage;
use kube_vip_kubernetes::services::Ingress;

use self::report::PoolsStatus;
use super::interface::{
    Applied, Feature, Gauge, PoolInputs, Registration, Sample, Startup, register,
};
use crate::drivers::Driver;
use crate::status::{Condition, Report as _, Status, Style};

pub(super) const REGISTRATION: Registration = register::<Pools>("pools");

pub(super) struct Pools {
    inputs: PoolInputs,
}

impl Driver for Pools {}

impl Feature for Pools {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        let Some(cluster) = startup.cluster else { return Ok(None) };
        Ok(cluster.pools.map(|inputs| Self { inputs: inputs.clone() }))
    }

    /// The problems with the address pools' configuration. They are left out if the status is only about certain
    /// Services.
    fn warnings(&self, applied: &Applied<'_>) -> Vec<Condition> {
        let mut warnings = Vec::new();
        if applied.selection.is_none()
            && let Some(policy) = &*self.inputs.policy.borrow()
        {
            for problem in &policy.problems {
                warnings.push(Condition::from(problem).summarised());
            }
        }
        warnings
    }

    /// Adds the usage and the problems of the address pools to the status. If the user has asked about only certain
    /// Services, an empty report is added instead.
    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let services = self.inputs.services.borrow().clone().unwrap_or_default();

        let mut report = PoolsStatus::default();
        let is_full_status = applied.selection.is_none();
        if is_full_status && let Some(policy) = &*self.inputs.policy.borrow() {
            let ingress = services.values().flat_map(|service| &service.ingress);
            let used_addresses = ingress.filter_map(Ingress::address);
            report.usage = policy.usage(&used_addresses.collect());
            report.problems = policy.problems.iter().map(Condition::from).collect();
        }

        report.add_to(status);
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        report::render(out, &PoolsStatus::of(status).usage, style);
    }

    fn diagnose(status: &Status) -> Vec<Condition> {
        PoolsStatus::of(status).problems
    }

    fn gauges() -> &'static [Gauge] {
        &[
            Gauge {
                name: "kube_vip_pool_addresses",
                labels: &["pool", "family"],
                help: "Addresses in a pool.",
                series: |status| samples(status, |pool| pool.size as f64),
            },
            Gauge {
                name: "kube_vip_pool_addresses_in_use",
                labels: &["pool", "family"],
                help: "Addresses of a pool that Services have in their status.",
                series: |status| samples(status, |pool| pool.used as f64),
            },
        ]
    }
}

/// One metric series for each address pool and IP family, whose value is computed by `value`.
fn samples(status: &Status, value: fn(&PoolUsage) -> f64) -> Vec<Sample> {
    let mut samples = Vec::new();
    for pool in &PoolsStatus::of(status).usage {
        let labels = vec![pool.name.clone(), pool.family.clone()];
        samples.push((labels, value(pool)));
    }
    samples
}
