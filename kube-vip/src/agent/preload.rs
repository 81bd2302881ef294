//! Loads the kernel programs while an agent in Kubernetes still waits for the API server.

use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;
use tracing::{info, warn};

use crate::config::{Limits, XdpMode};
use crate::dataplane::{Begun, First, Hook};
use crate::host::run_dir;
use crate::plan::choose_hooks;
use crate::publish::{InstanceLock, LockError};
use crate::source::links::{self, Links};

/// Between two looks whether another agent has ended.
const LOOK: Duration = Duration::from_millis(200);

/// The instance's name, and programs for it. Nothing for an agent that knows all from the start.
#[derive(Default)]
pub(super) struct Preload {
    lock: Option<InstanceLock>,
    programs: Option<First>,
}

impl Preload {
    /// Begins as soon as no other agent has the name. Where Pods of one kind take the place of another kind's, the
    /// new one is there first, and a kubelet would wait for minutes before it starts one again that has failed.
    pub(super) async fn begin(instance: &str, limits: &Limits) -> Self {
        let lock = free(&run_dir(), instance).await;
        // The uplink is not known yet.
        let links = links::snapshot().await.unwrap_or_default();
        let mut hooks = links.keys().map(|name| likely_hook(XdpMode::Auto, [name], &links));
        let hook = hooks.find(|hook| *hook == Hook::Xdp).unwrap_or(Hook::Tc);
        let programs = lock.as_ref().and_then(|_| First::begin_for(hook, instance, limits));
        Self { lock, programs }
    }

    /// The instance's name, taken now if not before.
    ///
    /// # Errors
    /// As [`InstanceLock::acquire`].
    pub(super) fn lock(&mut self, dir: &Path, instance: &str) -> Result<InstanceLock, LockError> {
        self.lock.take().map_or_else(|| InstanceLock::acquire(dir, instance), Ok)
    }

    /// Has the maps made with these sizes.
    pub(super) fn resize(&mut self, limits: &Limits) {
        self.programs = self.programs.take().map(|programs| programs.resize(limits));
    }

    /// Its programs, once the kernel has looked at them.
    pub(super) async fn programs(&mut self) -> Option<Begun> {
        self.programs.take()?.finish().await
    }

    /// Takes back what nobody has taken: the agent does not start.
    pub(super) async fn discard(self) {
        if let Some(programs) = self.programs {
            programs.discard().await;
        }
    }
}

/// The hook that these uplinks will use, unless attaching fails.
pub(super) fn likely_hook<'a>(
    mode: XdpMode,
    uplinks: impl IntoIterator<Item = &'a String>,
    links: &Links,
) -> Hook {
    let is_tc = choose_hooks(mode, uplinks, links).values().all(|it| it.xdp == XdpMode::Tc);
    if is_tc { Hook::Tc } else { Hook::Xdp }
}

/// The instance's name, once it is free. Nothing where no lock is to be had: who asks for it later is told why.
async fn free(dir: &Path, instance: &str) -> Option<InstanceLock> {
    let mut waits = false;
    loop {
        match InstanceLock::acquire(dir, instance) {
            Ok(lock) => {
                if waits {
                    info!("the other agent has ended: this one begins");
                }
                return Some(lock);
            }
            Err(error @ LockError::InstanceTaken { .. }) => {
                if !waits {
                    warn!("this agent waits until the other one has ended: {error}");
                }
                waits = true;
                sleep(LOOK).await;
            }
            Err(_) => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::free;
    use crate::publish::InstanceLock;
    use crate::testing::TempDir;

    #[tokio::test(start_paused = true)]
    async fn a_name_is_waited_for() {
        let dir = TempDir::new();
        let other = InstanceLock::acquire(dir.path(), "a").unwrap();
        let (dir, mut free) = (dir.path(), Box::pin(free(dir.path(), "a")));
        assert!(timeout(Duration::from_mins(1), &mut free).await.is_err());
        drop(other);
        let lock = timeout(Duration::from_secs(1), free).await.unwrap();
        assert!(lock.is_some());
        assert!(InstanceLock::acquire(dir, "a").is_err());
    }
}
