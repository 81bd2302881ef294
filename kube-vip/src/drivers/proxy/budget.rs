//! Shares the file descriptors among all listeners and connections, and leaves some for the rest of the agent.

use std::sync::LazyLock;

use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};

use crate::linux::descriptors;

const RESERVED: usize = 320;

/// One socket to the client, and one to the backend.
const PER_CONNECTION: usize = 2;

const MIN: usize = 16 * PER_CONNECTION;
const MAX: usize = 262_144 * PER_CONNECTION;

/// With fewer than this left, a listener gets one socket instead of one for each thread.
const SCARCE: usize = 640;

static DESCRIPTORS: LazyLock<Semaphore> = LazyLock::new(|| {
    Semaphore::new(descriptors::raise_limit().saturating_sub(RESERVED).clamp(MIN, MAX))
});

pub(super) type Permit = SemaphorePermit<'static>;

pub(super) fn is_scarce() -> bool {
    DESCRIPTORS.available_permits() < SCARCE
}

/// Reserves a file descriptor for a listening socket from the proxy's budget. Returns `None` if that would leave too
/// few for connections.
pub(super) fn for_listener() -> Option<Permit> {
    if DESCRIPTORS.available_permits() <= MIN {
        return None;
    }
    DESCRIPTORS.try_acquire().ok()
}

pub(super) async fn for_connection() -> Result<Permit, AcquireError> {
    DESCRIPTORS.acquire_many(PER_CONNECTION as u32).await
}
