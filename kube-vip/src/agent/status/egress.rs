//! The status of egress.

use crate::agent::state::State;
use crate::status::EgressStatus;

pub(super) fn egress(state: &State) -> Vec<EgressStatus> {
    let (plan, mut all) = (&state.desired.egress, Vec::new());
    for (name, service) in &state.config.egress.services {
        let error = state.drivers.egress.error().or(plan.errors.get(name)).cloned();
        let error =
            error.or_else(|| plan.is_partial.then(|| "waiting for the API server".to_owned()));
        for vip in &service.vips {
            let pods =
                plan.nat.pods.iter().filter(|(_, pod)| {
                    pod.rules.iter().any(|it| it.name == *name && it.vip == *vip)
                });
            all.push(EgressStatus {
                service: name.to_string(),
                address: *vip,
                pods: pods.map(|it| *it.0).collect(),
                ports: plan.nat.blocks.get(vip).map_or(0, |it| it.len() * 256),
                error: error.clone(),
            });
        }
    }
    all
}
