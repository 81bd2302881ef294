//! Saves the last known cluster state, so that an agent can start during an API outage.
//!
//! The state consists of named parts, each the value of a channel that is `None` until the API server has answered.
//! Restoring fills the channels that are still empty, and the first list replaces that value as it would any other.
//! The parts that the first configuration needs are *required*, and restored together or not at all. *Optional* parts
//! belong to components that start later, and restore themselves.

pub(crate) mod format;
mod part;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::warn;

use self::part::AnyPart;
pub use self::part::Part;
pub(crate) use self::part::{Registration, Spec};
use crate::freshness::Freshness;
use crate::requests::Requests;

/// How long the API server has to answer before saved state is used.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for the plan to follow the lists that replace restored state.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Holds the encoded parts. Reads and writes may block.
pub trait Storage: Send + Sync + 'static {
    fn exists(&self, part: &str) -> bool;

    /// Returns a part's content and age.
    ///
    /// # Errors
    /// Where the part is, and why it cannot be used.
    fn read(&self, part: &str) -> Result<(Vec<u8>, Duration), String>;

    /// Replaces a part atomically with what `content` writes.
    ///
    /// # Errors
    /// Where the part is, and why it could not be written.
    fn write(
        &self,
        part: &str,
        content: &dyn Fn(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), String>;
}

/// The saved state of a process. Clones share it. The default saves and restores nothing.
#[derive(Clone, Default)]
pub struct SavedState(Option<Arc<Shared>>);

struct Shared {
    storage: Box<dyn Storage>,
    freshness: Freshness,
    requests: Requests,
    created: Instant,
    parts: Mutex<BTreeMap<String, Arc<dyn AnyPart>>>,
    /// A part has changed.
    changed: Notify,
    is_restore_attempted: AtomicBool,
    /// Whether writing has ended. Locked during each write.
    is_closed: Mutex<bool>,
}

impl fmt::Debug for SavedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedState").field("is_enabled", &self.0.is_some()).finish()
    }
}

impl SavedState {
    pub(crate) fn new(storage: Box<dyn Storage>, freshness: Freshness, requests: Requests) -> Self {
        Self(Some(Arc::new(Shared {
            storage,
            freshness,
            requests,
            created: Instant::now(),
            parts: Mutex::default(),
            changed: Notify::new(),
            is_restore_attempted: AtomicBool::new(false),
            is_closed: Mutex::new(false),
        })))
    }

    /// Whether an earlier agent has saved any of the caches that are needed to start without the
    /// API server. They may be unusable.
    pub fn exists(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| {
            shared.required_parts().iter().any(|part| shared.storage.exists(&part.spec().name))
        })
    }

    /// Fills the caches that are needed to start, and that the API server has not delivered yet,
    /// from the state saved on disk. Returns false, and changes nothing, if one of them is unusable
    /// or this is not the first call.
    pub async fn restore(&self) -> bool {
        let Some(shared) = &self.0 else { return false };
        let was_attempted = shared.is_restore_attempted.swap(true, Ordering::Relaxed);
        if was_attempted {
            return false;
        }

        let is_restored = shared.restore(shared.required_parts()).await;
        if is_restored && let Some(age) = shared.freshness.saved_age() {
            warn!(
                "no lists from the API server; continuing from the cluster state saved {}s ago",
                age.as_secs()
            );
        }
        is_restored
    }

    /// Whether any cache still holds objects that were restored from disk, and not yet replaced from the API server.
    pub fn is_in_use(&self) -> bool {
        // `self.0` is `None` if saving is disabled. `saved_age` is `Some` only while restored objects are in use.
        self.0.as_ref().is_some_and(|shared| shared.freshness.saved_age().is_some())
    }

    /// Returns a copy of `watch` that has only values which the API server has confirmed. It stays `None` while state
    /// restored from disk is in use, and for `SETTLE_TIME` afterwards. It is for components that write to the API
    /// server, and must not act on outdated data.
    pub fn confirmed<T: Clone + Send + Sync + 'static>(
        &self,
        mut watch: watch::Receiver<Option<T>>,
    ) -> watch::Receiver<Option<T>> {
        if !self.is_in_use() {
            return watch;
        }

        let (sender, receiver) = watch::channel(None);
        let state = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = state.forward_once_fresh(&mut watch, &sender) => {}
            }
        });
        receiver
    }

    /// Copies the current value of `source`, and every later one, to `target`. Values that stem from saved state may be
    /// outdated, so it first waits until that state is no longer in use, and for `SETTLE_TIME` longer.
    async fn forward_once_fresh<T: Clone>(
        &self,
        source: &mut watch::Receiver<T>,
        target: &watch::Sender<T>,
    ) {
        while self.is_in_use() {
            sleep(SETTLE_TIME / 4).await;
        }
        sleep(SETTLE_TIME).await;

        source.mark_changed();
        while source.changed().await.is_ok() {
            let value = source.borrow_and_update().clone();
            target.send_replace(value);
        }
    }

    /// Starts saving changes. Until then nothing is written, so a failed start leaves the previous agent's state.
    pub fn start_saving(&self) {
        if let Some(shared) = &self.0 {
            tokio::spawn(writer::run(Arc::clone(shared)));
        }
    }

    /// Stops saving, after writing the last changes if `flush` is set.
    pub async fn close(&self, flush: bool) {
        let Some(shared) = self.0.clone() else { return };
        let _ = spawn_blocking(move || writer::close(&shared, flush)).await;
    }
}

impl Shared {
    fn parts(&self) -> Vec<Arc<dyn AnyPart>> {
        self.parts.lock().values().cloned().collect()
    }

    fn required_parts(&self) -> Vec<Arc<dyn AnyPart>> {
        self.parts().into_iter().filter(|part| part.spec().is_required).collect()
    }

    /// Loads the saved values of those `parts` (caches) that are still empty, either all of them or
    /// none. Returns whether that succeeded, and logs why saved values are unusable.
    async fn restore(self: &Arc<Self>, mut parts: Vec<Arc<dyn AnyPart>>) -> bool {
        // The first agent after a boot finds nothing, which is no fault.
        let was_anything_saved = parts.iter().any(|part| self.storage.exists(&part.spec().name));
        parts.retain(|part| part.is_empty());

        let shared = Arc::clone(self);
        let result = spawn_blocking(move || shared.restore_blocking(&parts)).await;
        let result = result.unwrap_or_else(|error| Err(error.to_string()));
        if let Err(error) = &result
            && was_anything_saved
        {
            warn!("ignoring the saved cluster state: {error}");
        }
        result.is_ok()
    }

    /// Reads and decodes the saved value of each cache in `parts`, and publishes the values only if
    /// every one is usable.
    fn restore_blocking(&self, parts: &[Arc<dyn AnyPart>]) -> Result<(), String> {
        let mut publishers = Vec::new();
        let mut newest_age = Duration::MAX;
        for part in parts {
            let name = &part.spec().name;
            let (content, age) = self.storage.read(name)?;
            // Decoding returns a closure that publishes the value. Its error is dropped, since it could quote a Secret.
            let publish =
                part.decode(&content).map_err(|_| format!("part {name} has invalid content"))?;
            publishers.push(publish);
            // Only changes are saved, so the newest part tells when the state was last known to be current.
            newest_age = newest_age.min(age);
        }

        for publish in publishers {
            publish(&self.freshness, newest_age);
        }
        Ok(())
    }
}
