//! Runs a group's tracked checks, each in its own task.

use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tracing::{info, warn};

use super::inputs::Inputs;
use crate::config::vrrp::{Tracked, Tracker};
use crate::linux::command;
use crate::sources::health::{Outcome, Prober, Threshold};
use crate::view::Check;

/// `None` until the first check has finished.
pub(super) type TrackResult = Option<Result<(), String>>;

#[derive(Default)]
pub(super) struct Trackers {
    /// A task ends when its receiver is dropped.
    running: Vec<(Tracked, watch::Receiver<TrackResult>)>,
}

impl Trackers {
    /// Starts and stops checks to match the group, and returns each tracker's result.
    pub(super) fn results(&mut self, inputs: &Inputs) -> Vec<TrackResult> {
        let wanted = &inputs.group.track;
        self.running.retain(|(target, _)| wanted.iter().any(|tracker| tracker.target == *target));
        wanted.iter().map(|tracker| self.result(tracker, inputs)).collect()
    }

    fn result(&mut self, Tracker { name, target, .. }: &Tracker, inputs: &Inputs) -> TrackResult {
        if let Some((_, result)) = self.running.iter_mut().find(|(running, _)| running == target) {
            return result.borrow_and_update().clone();
        }
        let result = match target.clone() {
            Tracked::Interface(interface) => {
                return Some(if inputs.down.contains(&interface) {
                    Err("link is down".to_owned())
                } else {
                    Ok(())
                });
            }
            Tracked::Server(backend, how) => {
                spawn(name.clone(), how.period, (how.fall, how.rise), move || {
                    let mut prober = Prober::new(&Check { backend, how: how.clone() });
                    async move { prober.probe().await }
                })
            }
            Tracked::Command { command, period, fall, rise } => {
                spawn(name.clone(), period, (fall, rise), move || {
                    let command = command.clone();
                    async move {
                        command::run(&command)
                            .await
                            .map_or_else(Outcome::Failed, |()| Outcome::Passed)
                    }
                })
            }
        };
        self.running.push((target.clone(), result));
        None
    }

    /// Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.running.is_empty() {
            return std::future::pending().await;
        }
        let _ =
            select_all(self.running.iter_mut().map(|(_, result)| Box::pin(result.changed()))).await;
    }
}

/// As in keepalived, the first result counts at once, and later ones after `fall` or `rise` in a row.
fn spawn<F: Future<Output = Outcome> + Send>(
    name: String,
    period: Duration,
    (fall, rise): (u32, u32),
    check: impl Fn() -> F + Send + Sync + 'static,
) -> watch::Receiver<TrackResult> {
    let (sender, receiver) = watch::channel(None);
    tokio::spawn(async move {
        let (mut ticks, mut threshold) = (interval(period), None::<Threshold>);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let outcome = tokio::select! {
                () = sender.closed() => return,
                outcome = async { ticks.tick().await; check().await } => outcome,
            };
            let result = match outcome {
                Outcome::Passed => Ok(()),
                Outcome::Unknown(_) if threshold.is_some() => continue,
                Outcome::Failed(error) | Outcome::Refused(error) | Outcome::Unknown(error) => {
                    Err(error)
                }
            };
            if threshold.as_mut().is_some_and(|it| it.record(result.is_ok()).is_none()) {
                continue;
            }
            threshold = Some(Threshold::new(result.is_ok(), fall, rise));
            match &result {
                Ok(()) => info!(name, "tracked check passes"),
                Err(error) => warn!(name, %error, "tracked check fails"),
            }
            sender.send_replace(Some(result));
        }
    });
    receiver
}
