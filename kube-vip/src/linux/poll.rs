//! Registers file descriptors with the runtime.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use tokio::io::unix::AsyncFd;

/// Registers a descriptor with Tokio, so that its readiness can be awaited.
pub(crate) fn poll<T: AsFd + AsRawFd>(source: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: a type with `AsFd` owns or borrows an open descriptor for its whole life.
    unsafe { AsyncFd::register(source) }.map_err(Into::into)
}
