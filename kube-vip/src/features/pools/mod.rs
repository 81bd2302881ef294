//! Reports the address pools' usage and problems. The Kubernetes source applies their policy.

pub(crate) mod status;

use anyhow::Result;
use kube_vip_kubernetes::pools::policy::ObjectProblem;
use kube_vip_kubernetes::services::Ingress;

use self::status::PoolsStatus;
use super::interface::{Applied, Feature, PoolInputs, Startup};
use crate::drivers::Driver;
use crate::status::{Finding, Severity, Status, Style, Topic};

pub(super) struct Pools(PoolInputs);

impl Driver for Pools {}

impl Feature for Pools {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        Ok(startup.cluster.and_then(|cluster| cluster.pools.cloned()).map(Self))
    }

    fn report(&self, applied: &Applied<'_>, status: &mut Status) {
        let services = self.0.services.borrow().clone().unwrap_or_default();
        let policy = self.0.policy.borrow();
        let Some((policy, kubernetes)) = policy.as_ref().zip(status.kubernetes.as_mut()) else {
            return;
        };
        if applied.selection.is_none() {
            let used = services.values().flat_map(|it| &it.ingress).filter_map(Ingress::address);
            kubernetes.pools = PoolsStatus {
                usage: policy.usage(&used.collect()),
                problems: policy.problems.iter().map(finding).collect(),
            };
            status.warnings.extend(kubernetes.pools.problems.iter().map(Finding::message));
        }
    }

    fn render(out: &mut String, status: &Status, style: Style) {
        status.kubernetes.iter().for_each(|it| status::render(out, &it.pools.usage, style));
    }

    fn diagnose(status: &Status) -> Vec<Finding> {
        status.kubernetes.iter().flat_map(|it| it.pools.problems.clone()).collect()
    }
}

fn finding(problem: &ObjectProblem) -> Finding {
    let text = problem.to_string();
    let (evidence, fix) = text.rsplit_once("; ").unwrap_or((&text, "see the API server's log"));
    let severity = if problem.is_refused { Severity::Error } else { Severity::Warning };
    Finding { severity, ..Topic::Configuration.error(evidence, fix) }
}
