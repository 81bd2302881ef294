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

/// Lowers the weights of backends that came up after `started`, and returns when they change next.
pub fn apply(view: &mut View, started: Instant, now: Instant) -> Option<Instant> {
    let config = Arc::clone(&view.config);
    let mut deadlines = Vec::new();

    for (index, balancer) in config.load_balancers.iter().enumerate() {
        let Some(duration) = config.options_of(&balancer.name).slow_start else { continue };

        // Each backend's current step; `None` leaves it its full share.
        let mut steps = vec![None; balancer.backends.len()];
        for (backend, step) in balancer.backends.iter().zip(&mut steps) {
            let Some(check) = checks::of(&config, balancer, backend) else { continue };
            let Some(health) = view.health.get(&check) else { continue };

            let has_recovered = health.up && health.since > started;
            if has_recovered && let Some((current, end)) = current_step(health, duration, now) {
                *step = Some(current);
                deadlines.push(end);
            }
        }

        if steps.iter().any(Option::is_some) {
            scale(&mut Arc::make_mut(&mut view.config).load_balancers[index], &steps);
        }
    }

    deadlines.into_iter().min()
}

/// A recovered backend's step and the time at which it ends; `None` after the slow start.
fn current_step(health: &Health, duration: Duration, now: Instant) -> Option<(u32, Instant)> {
    let interval = duration / (STEPS - 1);
    for step in 1..STEPS {
        let end = health.since + interval * step;
        if now < end {
            return Some((step, end));
        }
    }
    None
}

fn scale(balancer: &mut LoadBalancer, steps: &[Option<u32>]) {
    let largest =
        balancer.backends.iter().map(|backend| u32::from(backend.weight)).fold(1, u32::max);

    for (backend, step) in Arc::make_mut(&mut balancer.backends).iter_mut().zip(steps) {
        let scaled = u32::from(backend.weight) * FULL_WEIGHT * step.unwrap_or(STEPS);
        backend.weight = scaled.div_ceil(largest * STEPS) as u16;
    }
}
