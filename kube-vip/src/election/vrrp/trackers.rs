//! Runs a group's tracked checks, each in its own task.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::inputs::Inputs;
use crate::config::vrrp::{Tracked, Tracker};
use crate::config::{CheckOptions, HealthCheck, Test};
use crate::sources::health::{Outcome, Prober, Threshold, period_after};
use crate::view::Check;

/// `None` until the first check has finished.
pub(super) type TrackResult = Option<Result<(), String>>;

pub(super) struct Trackers {
    /// The previous agent's results, by name.
    inherited: BTreeMap<String, TrackResult>,
    /// A task ends when its receiver is dropped.
    running: Vec<(Tracked, watch::Receiver<TrackResult>)>,
}

impl Trackers {
    pub(super) fn new(inherited: BTreeMap<String, TrackResult>) -> Self {
        Self { inherited, running: Vec::new() }
    }

    /// Starts and stops checks to match the group, and returns each tracker's result.
    pub(super) fn update(&mut self, inputs: &Inputs) -> Vec<TrackResult> {
        let wanted = &inputs.group.track;
        self.running.retain(|(target, _)| wanted.iter().any(|tracker| tracker.target == *target));
        wanted.iter().map(|tracker| self.read_or_start(tracker, inputs)).collect()
    }

    /// Returns a tracker's latest result, and starts its check if that is not running. An interface needs no check.
    fn read_or_start(&mut self, tracker: &Tracker, inputs: &Inputs) -> TrackResult {
        let target = &tracker.target;
        if let Some((_, result)) = self.running.iter_mut().find(|(running, _)| running == target) {
            return result.borrow_and_update().clone();
        }

        let check = match target.clone() {
            Tracked::Interface(name) if inputs.down_interfaces.contains(&name) => {
                return Some(Err("link is down".to_owned()));
            }
            Tracked::Interface(_) => return Some(Ok(())),
            Tracked::Server(backend, how) => Check { backend, how },
            Tracked::Command { command, period, fall, rise } => {
                let options =
                    CheckOptions { test: Some(Test::Command(command)), ..CheckOptions::default() };
                let options = Some(options.into());
                let how = HealthCheck { period, fall, rise, options, ..HealthCheck::TCP };
                // A command has no backend, so the address is a placeholder.
                Check { backend: (Ipv4Addr::UNSPECIFIED, 0).into(), how }
            }
        };

        // After an upgrade, the check starts with the old agent's last result.
        let inherited = self.inherited.remove(&tracker.name).flatten();
        let receiver = spawn_check(tracker.name.clone(), check, inherited.clone());
        self.running.push((target.clone(), receiver));
        inherited
    }

    /// Waits until the result of any tracked check has changed. Cancel safe.
    pub(super) async fn changed(&mut self) {
        if self.running.is_empty() {
            return std::future::pending().await;
        }

        let changes = self.running.iter_mut().map(|(_, result)| Box::pin(result.changed()));
        let _ = select_all(changes).await;
    }
}

/// Repeats a check until the returned receiver is dropped.
fn spawn_check(name: String, check: Check, first: TrackResult) -> watch::Receiver<TrackResult> {
    let (sender, receiver) = watch::channel(first);
    tokio::spawn(async move {
        tokio::select! {
            () = sender.closed() => {}
            () = track(&name, &check, &sender) => {}
        }
    });
    receiver
}

/// Repeats a check forever, and publishes each change between passing and failing.
///
/// As in keepalived, the first result counts at once, and later ones after `fall` or `rise` in a row.
async fn track(name: &str, check: &Check, results: &watch::Sender<TrackResult>) {
    let settings = &check.how;
    let HealthCheck { fall, rise, .. } = *settings;
    let waits_from_probe_end =
        settings.options.as_ref().is_some_and(|options| options.is_period_from_end);
    let mut prober = Prober::new(check);

    // After an upgrade, the channel starts with the old agent's last result.
    let inherited = results.borrow().clone();
    // This counts the results in a row. It is `None` until there is a first result.
    let mut streak = inherited.map(|result| Threshold::new(result.is_ok(), fall, rise));
    let mut last_could_run = true;

    loop {
        let started = Instant::now();
        let result = match prober.probe().await {
            Outcome::Passed => Some(Ok(())),
            // A check that could not run keeps its last result, if it has one.
            Outcome::CouldNotRun(error) if streak.is_some() => {
                if last_could_run {
                    warn!(name, %error, "tracked check could not run; keeping its last result");
                }
                None
            }
            Outcome::Failed { error, .. } | Outcome::CouldNotRun(error) => Some(Err(error)),
        };
        last_could_run = result.is_some();

        let time_to_next_probe = match result {
            Some(result) => handle_result(name, result, settings, &mut streak, results),
            None => settings.period,
        };
        let period_start = if waits_from_probe_end { Instant::now() } else { started };
        sleep_until(period_start + time_to_next_probe).await;
    }
}

/// Counts the `result` of the tracked check `name`, and publishes it if it changes the check's state. Returns the time
/// until the next check, which depends on that state.
fn handle_result(
    name: &str,
    result: Result<(), String>,
    settings: &HealthCheck,
    streak: &mut Option<Threshold>,
    published: &watch::Sender<TrackResult>,
) -> Duration {
    let has_passed = result.is_ok();
    let has_changed = record_result(streak, has_passed, settings);
    if has_changed {
        publish(name, result, published);
    }

    let is_up = matches!(*published.borrow(), Some(Ok(())));
    period_after(settings, is_up, has_passed)
}

/// Counts a result in the `streak` of results in a row, and returns whether it is the first or changes the check's
/// state.
fn record_result(streak: &mut Option<Threshold>, has_passed: bool, settings: &HealthCheck) -> bool {
    let has_changed = match streak {
        Some(streak) => streak.record(has_passed).is_some(),
        None => true,
    };
    if has_changed {
        // Count from the new state. After the first result, this also creates the counter.
        *streak = Some(Threshold::new(has_passed, settings.fall, settings.rise));
    }
    has_changed
}

fn publish(name: &str, result: Result<(), String>, results: &watch::Sender<TrackResult>) {
    match &result {
        Ok(()) => info!(name, "tracked check passes"),
        Err(error) => warn!(name, %error, "tracked check fails"),
    }
    results.send_replace(Some(result));
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_period_can_count_from_the_end_of_a_check() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = CheckOptions {
            test: Some(Test::TlsHello),
            is_period_from_end: true,
            ..CheckOptions::default()
        };

        let period = Duration::from_millis(200);
        let options = Some(options.into());
        let how = HealthCheck { period, timeout: period, options, ..HealthCheck::TCP };
        let check = Check { backend: listener.local_addr().unwrap(), how };

        let started = Instant::now();
        let _results = spawn_check("server".to_owned(), check, None);
        let _first = listener.accept().await.unwrap();
        let _second = listener.accept().await.unwrap();

        assert!(started.elapsed() >= 2 * period);
    }

    #[tokio::test]
    async fn a_server_that_is_down_has_its_own_period() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = CheckOptions {
            test: Some(Test::TlsHello),
            down_period: Some(Duration::from_millis(100)),
            ..CheckOptions::default()
        };

        let options = Some(options.into());
        let how = HealthCheck { period: Duration::from_secs(3600), options, ..HealthCheck::TCP };
        let check = Check { backend: listener.local_addr().unwrap(), how };

        // Closing the connection fails the check.
        let _results = spawn_check("server".to_owned(), check, None);
        drop(listener.accept().await.unwrap());

        assert!(timeout(Duration::from_secs(30), listener.accept()).await.is_ok());
    }
}
