//! Connects a channel to its part of the saved state.

use std::io::{self, BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::format::Format;
use super::{STARTUP_TIMEOUT, SavedState, Shared, Storage};
use crate::freshness::{Freshness, Tracker};

const BUFFER_SIZE: usize = 64 << 10;

/// Describes a part.
pub(crate) struct Spec {
    pub(super) name: String,
    pub(super) is_required: bool,
    /// The resource that is reported as stale while the part is restored.
    resource: Option<&'static str>,
}

impl Spec {
    pub(crate) fn required(name: &str) -> Self {
        Self { name: name.to_owned(), is_required: true, resource: None }
    }

    pub(crate) fn optional(name: &str) -> Self {
        Self { is_required: false, ..Self::required(name) }
    }

    /// Sets the Kubernetes resource that this part caches. It is reported as stale while the part holds restored state.
    pub(crate) fn of(self, resource: &'static str) -> Self {
        Self { resource: Some(resource), ..self }
    }
}

/// Publishes a decoded value of the given age.
type Publish<'a> = Box<dyn FnOnce(&Freshness, Duration) + 'a>;

/// A registered part of any type.
pub(super) trait AnyPart: Send + Sync {
    fn spec(&self) -> &Spec;
    fn is_empty(&self) -> bool;
    fn mark_dirty(&self);
    /// The value no longer stems from saved state.
    fn confirm(&self);
    fn decode(&self, content: &[u8]) -> serde_json::Result<Publish<'_>>;
    /// Writes the value if it has changed.
    fn save(&self, storage: &dyn Storage) -> Result<(), String>;
}

struct Entry<T> {
    spec: Spec,
    format: Format<T>,
    value: watch::Sender<Option<T>>,
    is_dirty: AtomicBool,
    /// Reports the resource as stale for as long as the value stems from saved state.
    stale_guard: Mutex<Option<Tracker>>,
}

/// Empty content stands for `None`.
impl<T: Clone + Send + Sync> AnyPart for Entry<T> {
    fn spec(&self) -> &Spec {
        &self.spec
    }

    fn is_empty(&self) -> bool {
        self.value.borrow().is_none()
    }

    fn mark_dirty(&self) {
        self.is_dirty.store(true, Ordering::SeqCst);
    }

    /// Notes that the API server has replaced the restored value. Dropping the guard ends the report that the resource
    /// is stale.
    fn confirm(&self) {
        *self.stale_guard.lock() = None;
    }

    /// Decodes a saved value, where empty content stands for none. Returns a closure that puts the value into the
    /// cache, unless the cache has been filled by then. The closure also reports the resource to `freshness` as stale,
    /// with the `age` of the saved state.
    fn decode(&self, content: &[u8]) -> serde_json::Result<Publish<'_>> {
        let saved = if content.is_empty() { None } else { Some((self.format.read)(content)?) };

        Ok(Box::new(move |freshness, age| {
            self.value.send_if_modified(|value| {
                // The API server may have filled the cache meanwhile, and its data is newer.
                if value.is_some() || saved.is_none() {
                    return false;
                }

                // The resource is reported as stale for as long as the guard from `track_saved` lives.
                *self.stale_guard.lock() =
                    self.spec.resource.map(|resource| freshness.track_saved(resource, age));
                *value = saved;
                true
            });
        }))
    }

    /// Writes the value to `storage` if it has changed since the last save. After an error, it
    /// still counts as changed.
    fn save(&self, storage: &dyn Storage) -> Result<(), String> {
        let was_dirty = self.is_dirty.swap(false, Ordering::SeqCst);
        if !was_dirty {
            return Ok(());
        }

        // Encoding under the channel's lock would stall the watch. Clones of large caches share their objects.
        let value = self.value.borrow().clone();
        storage
            .write(&self.spec.name, &|out| write_value(&self.format, value.as_ref(), out))
            .inspect_err(|_| self.mark_dirty())
    }
}

/// Encodes `value` into `out`. Writes nothing for `None`.
fn write_value<T>(format: &Format<T>, value: Option<&T>, out: &mut dyn Write) -> io::Result<()> {
    let Some(value) = value else { return Ok(()) };
    let mut out = BufWriter::with_capacity(BUFFER_SIZE, out);
    (format.write)(value, &mut out)?;
    out.flush()
}

/// Lets the writer of a channel report its updates.
#[derive(Default)]
pub(crate) struct Registration(Option<(Arc<Shared>, Arc<dyn AnyPart>)>);

impl Registration {
    /// The value has changed, and must be saved.
    pub(crate) fn changed(&self) {
        if let Some((shared, part)) = &self.0 {
            part.mark_dirty();
            shared.changed.notify_one();
        }
    }

    /// Notes that a complete list from the API server has replaced any value restored from disk.
    pub(crate) fn listed(&self) {
        if let Some((_, part)) = &self.0 {
            part.confirm();
        }
    }
}

impl SavedState {
    /// Includes a channel's `value` in the saved state under the name in `spec`, replacing any earlier one of that
    /// name. Does nothing if saving is disabled.
    pub(crate) fn register<T: Clone + Send + Sync + 'static>(
        &self,
        spec: Spec,
        format: Format<T>,
        value: &watch::Sender<Option<T>>,
    ) -> Registration {
        let Self(Some(shared)) = self else { return Registration::default() };

        let part: Arc<dyn AnyPart> = Arc::new(Entry {
            spec,
            format,
            value: value.clone(),
            is_dirty: AtomicBool::new(false),
            stale_guard: Mutex::default(),
        });

        shared.parts.lock().insert(part.spec().name.clone(), Arc::clone(&part));
        if !part.spec().is_required {
            // This task restores the value only if the agent has started during an outage of the API server.
            tokio::spawn(restore_optional(Arc::clone(shared), Arc::clone(&part)));
        }
        Registration(Some((Arc::clone(shared), part)))
    }
}

/// Restores an optional `part` of the saved state from disk, but only if the API server has been unreachable since the
/// agent's start. Otherwise the file is ignored, because it may be very old, such as that of a deleted Service.
async fn restore_optional(shared: Arc<Shared>, part: Arc<dyn AnyPart>) {
    sleep_until(shared.created + STARTUP_TIMEOUT).await;
    let still_uses_restored_state = shared.freshness.saved_age().is_some();
    let is_outage = !shared.requests.has_succeeded() || still_uses_restored_state;
    if is_outage && shared.storage.exists(&part.spec().name) {
        shared.restore(vec![part]).await;
    }
}

/// A part whose value is not a watch's cache, such as the result of polling.
pub struct Part<T> {
    value: watch::Sender<Option<T>>,
    registration: Registration,
}

impl<T> Part<T>
where
    T: Clone + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static,
{
    /// Creates a value in the saved `state` that the agent needs in order to start. [`SavedState::restore`] restores
    /// it, and fails if it is unusable.
    pub fn required(state: &SavedState, name: &str) -> Self {
        Self::new(state, Spec::required(name))
    }

    /// Creates a value in the saved `state` that the agent can start without. It is restored in the background if the
    /// agent has started during an API server outage.
    pub fn optional(state: &SavedState, name: &str) -> Self {
        Self::new(state, Spec::optional(name))
    }

    /// Creates a saved value that starts as the previous agent left it, for data that the API
    /// server cannot supply again. Blocks while it reads from disk.
    pub fn inherited(state: &SavedState, name: &str) -> Self {
        let part = Self::optional(state, name);
        if let Some(shared) = &state.0
            && let Ok((content, _)) = shared.storage.read(name)
        {
            part.value.send_replace(serde_json::from_slice(&content).ok());
        }
        part
    }

    /// Creates an empty value, and includes it in the saved `state` as JSON. `spec` has its name, and whether it is
    /// required.
    fn new(state: &SavedState, spec: Spec) -> Self {
        let value = watch::Sender::new(None);
        Self { registration: state.register(spec, Format::json(), &value), value }
    }

    /// The value that was last set or restored.
    pub fn get(&self) -> Option<T> {
        self.value.borrow().clone()
    }

    /// Replaces the value, and saves it if it differs.
    pub fn set(&self, new: T) {
        let has_changed = self.value.send_if_modified(|value| {
            let previous = value.replace(new);
            previous != *value
        });
        if has_changed {
            // Schedule a save.
            self.registration.changed();
        }
    }

    pub fn subscribe(&self) -> watch::Receiver<Option<T>> {
        self.value.subscribe()
    }

    /// Waits until all receivers are dropped.
    pub async fn closed(&self) {
        self.value.closed().await;
    }
}
