//! Loads the eBPF programs while the agent waits for the API server.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::{Limits, XdpMode};
use crate::drivers::dataplane::{Hook, PreloadTask, PreloadedPrograms};
use crate::linux::{offloads, run_dir};
use crate::plan::choose_hooks;
use crate::settings::Manager;
use crate::sources::links::{self, Links};
use crate::status::{InstanceLock, LockError};

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The instance lock and the eBPF programs being loaded. Empty on plain hosts.
#[derive(Default)]
pub(super) struct Preload {
    lock: Option<InstanceLock>,
    /// The instance and its likely hook, until loading starts.
    not_started: Option<(String, Hook)>,
    programs: Option<PreloadTask>,
}

impl Preload {
    /// Waits for the instance lock, and predicts whether the eBPF programs will be attached with XDP or TC.
    ///
    /// It waits because a replacement Pod may start before the old one exits, and failing would put it into the
    /// kubelet's restart backoff for minutes.
    pub(super) async fn new(instance: &str, manager: &Manager) -> Self {
        let lock = wait_for_lock(&run_dir(), instance).await;

        let control_plane = manager.control_plane.as_ref();
        let has_load_balancers = balances_services(manager)
            || control_plane.is_some_and(|plane| plane.balancer.is_some());

        // The uplink is not known yet, so expect XDP if any interface would use it.
        let links = links::snapshot().await.unwrap_or_default();
        let may_use_xdp = links.keys().any(|name| {
            likely_hook(XdpMode::Auto, has_load_balancers, [name], &links) == Hook::Xdp
        });
        let hook = if may_use_xdp { Hook::Xdp } else { Hook::Tc };

        // Remember what to load later. Nothing is loaded if taking the lock has failed with an error.
        let not_started = lock.is_some().then(|| (instance.to_owned(), hook));
        Self { lock, not_started, programs: None }
    }

    /// Returns the instance lock, acquiring it if necessary.
    pub(super) fn lock(&mut self, dir: &Path, instance: &str) -> Result<InstanceLock, LockError> {
        match self.lock.take() {
            Some(lock) => Ok(lock),
            None => InstanceLock::acquire(dir, instance),
        }
    }

    /// Starts loading the eBPF programs in the background. If loading has begun with other map sizes than `limits`, it
    /// starts over.
    pub(super) fn start(&mut self, limits: &Limits) {
        self.programs = match self.not_started.take() {
            Some((instance, hook)) => PreloadTask::begin_for(hook, &instance, limits),
            // Loading has begun already, or is not possible. `resize` starts over if the sizes differ.
            None => self.programs.take().map(|programs| programs.resize(limits)),
        };
    }

    /// Waits for the verifier and returns the loaded programs.
    pub(super) async fn programs(&mut self) -> Option<PreloadedPrograms> {
        self.programs.take()?.finish().await
    }

    /// Unloads unused programs after a failed start.
    pub(super) async fn discard(self) {
        if let Some(programs) = self.programs {
            programs.discard().await;
        }
    }
}

pub(super) fn balances_services(manager: &Manager) -> bool {
    manager.services.as_ref().is_some_and(|services| !services.announce_only)
}

/// Predicts whether the eBPF programs will be attached to these uplinks with XDP or with TC. `balances` says whether
/// the agent does any load balancing, without which the automatic mode does not use XDP.
pub(super) fn likely_hook<'a>(
    mode: XdpMode,
    balances: bool,
    uplinks: impl IntoIterator<Item = &'a String>,
    links: &Links,
) -> Hook {
    for (name, uplink) in &choose_hooks(mode, uplinks, links) {
        let uses_xdp = match uplink.xdp {
            XdpMode::Auto => balances && !offloads::are_lost_under_xdp(name),
            chosen => chosen != XdpMode::Tc,
        };
        if uses_xdp {
            return Hook::Xdp;
        }
    }
    Hook::Tc
}

/// Waits for the instance lock. Returns `None` on other errors, which [`Preload::lock`] reports later.
async fn wait_for_lock(dir: &Path, instance: &str) -> Option<InstanceLock> {
    let mut has_waited = false;
    loop {
        match InstanceLock::acquire(dir, instance) {
            Ok(lock) => {
                if has_waited {
                    info!("the other agent has exited; starting");
                }
                return Some(lock);
            }
            Err(error @ LockError::InstanceTaken { .. }) => {
                if !has_waited {
                    warn!("waiting for the other agent to exit: {error}");
                }
                has_waited = true;
                sleep(LOCK_POLL_INTERVAL).await;
            }
            Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::wait_for_lock;
    use crate::status::InstanceLock;
    use crate::testing::TempDir;

    #[tokio::test(start_paused = true)]
    async fn startup_waits_for_the_instance_lock() {
        let dir = TempDir::new();
        let other = InstanceLock::acquire(dir.path(), "a").unwrap();
        let mut free = Box::pin(wait_for_lock(dir.path(), "a"));
        let dir = dir.path();
        assert!(timeout(Duration::from_mins(1), &mut free).await.is_err());
        drop(other);
        let lock = timeout(Duration::from_secs(1), free).await.unwrap();
        assert!(lock.is_some());
        assert!(InstanceLock::acquire(dir, "a").is_err());
    }
}
