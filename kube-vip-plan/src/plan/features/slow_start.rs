//! Raises the share of a recovered backend in steps. Each step rebuilds a table, so there are few.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::LoadBalancer;
use crate::plan::checks;
use crate::view::{Health, View};

const STEPS: u32 = 6;

/// The largest weight is scaled to this, to leave room for fractions.
const FULL_WEIGHT: u32 = 256;

/// Applies slow start: lowers the weight of each backend that has recently become healthy, so that its share of
/// connections grows in steps. Backends that were already healthy at the time `started` are exempt.
///
/// Returns the time at which the next weight changes, if any.
pub fn apply(view: &mut View, started: Instant, now: Instant) -> Option<Instant> {
    // The weights are changed in `view.config`, while this handle keeps the original configuration.
    let original = Arc::clone(&view.config);
    let mut step_ends = Vec::new();

    for (index, balancer) in original.load_balancers.iter().enumerate() {
        let Some(duration) = original.options_of(&balancer.name).slow_start else { continue };

        // Each backend's current step; `None` leaves it its full share.
        let mut steps = vec![None; balancer.backends.len()];
        for (position, backend) in balancer.backends.iter().enumerate() {
            let Some(check) = checks::l4_check(&original, balancer, backend) else { continue };
            let Some(health) = view.health.get(&check) else { continue };

            let has_recovered = health.up && health.since > started;
            if has_recovered && let Some((step, step_end)) = current_step(health, duration, now) {
                steps[position] = Some(step);
                step_ends.push(step_end);
            }
        }

        if steps.iter().any(Option::is_some) {
            let config = Arc::make_mut(&mut view.config);
            scale_weights(&mut config.load_balancers[index], &steps);
        }
    }

    step_ends.into_iter().min()
}

/// The step of slow start that a recovered backend is in, counted from 1, and the time at which that step ends. Returns
/// `None` once `duration` has passed since it recovered.
fn current_step(health: &Health, duration: Duration, now: Instant) -> Option<(u32, Instant)> {
    // The last step, `STEPS`, is the full weight and begins when `duration` ends. The others share the duration.
    let interval = duration / (STEPS - 1);
    for step in 1..STEPS {
        let end = health.since + interval * step;
        if now < end {
            return Some((step, end));
        }
    }
    None
}

/// Multiplies each backend's weight by `step / STEPS`. `steps` has an entry per backend; `None` means that it is not in
/// slow start, and keeps its full share.
///
/// All weights are also multiplied by `FULL_WEIGHT / largest`, so that the fractions survive as integers.
fn scale_weights(balancer: &mut LoadBalancer, steps: &[Option<u32>]) {
    let largest =
        balancer.backends.iter().map(|backend| u32::from(backend.weight)).fold(1, u32::max);

    for (backend, step) in Arc::make_mut(&mut balancer.backends).iter_mut().zip(steps) {
        let numerator = u32::from(backend.weight) * FULL_WEIGHT * step.unwrap_or(STEPS);
        let denominator = largest * STEPS;
        backend.weight = numerator.div_ceil(denominator) as u16;
    }
}
