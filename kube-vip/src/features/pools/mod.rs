//! Reports the address pools' usage and problems. The Kubernetes source applies their policy.

mod report;

use anyhow::Result;
use kube_vip_kubernetes::pools::PoolUsage;
use kube_vip_kubernetes::pools::policy::ObjectProblem;
use kube_vip_kubernetes::services::Ingress;

use self::report::PoolsStatus;
use super::interface::{
    Applied, Feature, Gauge, PoolInputs, Registration, Sample, Startup, register,
};
use crate::drivers::Driver;
use crate::status::{Finding, Report as _, Severity, Status, Style, Topic};

pub(super) const REGISTRATION: Registration = register::<Pools>("pools");

pub(super) struct Pools(PoolInputs);

impl Driver for Pools {}

impl Feature for Pools {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(startup.cluster.and_then(|cluster| cluster.pools.cloned()).map(Self))
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let services = self.0.services.borrow().clone().unwrap_or_default();
        let mut report = PoolsStatus::default();
        if let Some(policy) =
            self.0.policy.borrow().as_ref().filter(|_| applied.selection.is_none())
        {
            let used = services.values().flat_map(|it| &it.ingress).filter_map(Ingress::address);
            report.usage = policy.usage(&used.collect());
            report.problems = policy.problems.iter().map(finding).collect();
        }
        status.warnings.extend(report.problems.iter().map(Finding::message));
        report.add_to(status);
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        report::render(out, &PoolsStatus::of(status).usage, style);
    }

    fn diagnose(status: &Status) -> Vec<Finding> {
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

fn samples(status: &Status, value: fn(&PoolUsage) -> f64) -> Vec<Sample> {
    let sample = |pool: &PoolUsage| (vec![pool.name.clone(), pool.family.clone()], value(pool));
    PoolsStatus::of(status).usage.iter().map(sample).collect()
}

fn finding(problem: &ObjectProblem) -> Finding {
    let text = problem.to_string();
    let (evidence, fix) = text.rsplit_once("; ").unwrap_or((&text, "see the API server's log"));
    let severity = if problem.is_refused { Severity::Error } else { Severity::Warning };
    Finding { severity, ..Topic::Configuration.error(evidence, fix) }
}
