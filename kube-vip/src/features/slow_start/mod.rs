//! Gives slow start its clock.

use std::sync::Arc;

use anyhow::Result;
use futures_util::future::OptionFuture;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use crate::drivers::Driver;
use crate::features::interface::{Feature, Registration, Startup, register};
use crate::plan::features::slow_start;
use crate::view::View;

pub(super) const REGISTRATION: Registration = register::<SlowStart>("slow start");

pub(super) struct SlowStart {
    started: Instant,
    next_step: watch::Sender<Option<Instant>>,
}

impl Driver for SlowStart {}

/// Triggers a reconciliation through `wake` whenever the time in `next_step` is reached, so that slow start can raise
/// the backends' weights. Returns when the sender is gone and no time is pending.
async fn wake_at_each_step(mut next_step: watch::Receiver<Option<Instant>>, wake: Arc<Notify>) {
    let mut due = None;
    loop {
        // Without a time, the timer yields `None`, which disables its branch.
        let timer = OptionFuture::from(due.take().map(sleep_until));
        tokio::select! {
            Some(()) = timer => wake.notify_one(),
            Ok(()) = next_step.changed() => due = *next_step.borrow(),
            else => return,
        }
    }
}

impl Feature for SlowStart {
    /// Starts the timer for slow start, which raises a recovered backend's weight in steps. Returns `None` in
    /// Kubernetes, where it is not used.
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        if startup.cluster.is_some() {
            return Ok(None);
        }

        let (next_step, changes) = watch::channel(None);
        tokio::spawn(wake_at_each_step(changes, Arc::clone(startup.wake)));
        Ok(Some(Self { started: Instant::now(), next_step }))
    }

    /// Lowers, in `view`, the weights of the backends that have recently recovered, and schedules a reconciliation for
    /// when they rise next.
    fn observe(&self, view: &mut View, _holds_lease: &dyn Fn(Option<&LeaseName>) -> bool) {
        let next_step_at = slow_start::apply(view, self.started, Instant::now());
        self.next_step.send_replace(next_step_at);
    }
}
