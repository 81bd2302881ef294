//! Gives slow start its clock.

use std::sync::Arc;

use anyhow::Result;
use futures_util::future::OptionFuture;
use kube_vip_kubernetes::lease::LeaseName;
use tokio::sync::watch;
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

impl Feature for SlowStart {
    fn start(startup: &mut Startup<'_>) -> Result<Option<Self>> {
        if startup.cluster.is_some() {
            return Ok(None);
        }
        let ((next_step, mut changes), wake) = (watch::channel(None), Arc::clone(startup.wake));
        tokio::spawn(async move {
            let mut due = None;
            loop {
                tokio::select! {
                    Some(()) = OptionFuture::from(due.take().map(sleep_until)) => wake.notify_one(),
                    Ok(()) = changes.changed() => due = *changes.borrow(),
                    else => return,
                }
            }
        });
        Ok(Some(Self { started: Instant::now(), next_step }))
    }

    fn observe(&self, view: &mut View, _: &dyn Fn(Option<&LeaseName>) -> bool) {
        self.next_step.send_replace(slow_start::apply(view, self.started, Instant::now()));
    }
}
