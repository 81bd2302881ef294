//! Registers file descriptors with the runtime.

use std::io;
use std::os::fd::{AsFd, AsRawFd};

use tokio::io::unix::AsyncFd;

/// Makes a descriptor's readiness something to wait for.
///
/// # Errors
///
/// The runtime's poller refuses it.
pub fn poll<T: AsFd + AsRawFd>(source: T) -> io::Result<AsyncFd<T>> {
    // SAFETY: a type with `AsFd` owns or borrows an open descriptor for its whole life.
    unsafe { AsyncFd::register(source) }.map_err(Into::into)
}
