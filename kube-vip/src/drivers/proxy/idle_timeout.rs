//! Tracks the progress of a request body, so that the response timeout does not expire during a long upload.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, sleep_until};

/// When a request body last made progress, and whether reading it failed.
#[derive(Clone, Debug)]
pub(super) struct Progress {
    last: Arc<Mutex<Instant>>,
    broken: Arc<AtomicBool>,
}

impl Progress {
    pub(super) fn now() -> Self {
        Self { last: Arc::new(Mutex::new(Instant::now())), broken: Arc::default() }
    }

    fn mark(&self) {
        *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    /// Whether the request body was malformed or the client disconnected.
    pub(super) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Waits until the body has been idle for `limit`.
    pub(super) async fn idle_for(&self, limit: Duration) {
        loop {
            let end = *self.last.lock().unwrap_or_else(PoisonError::into_inner) + limit;
            if end <= Instant::now() {
                return;
            }
            sleep_until(end).await;
        }
    }
}

/// A request body that records its progress.
#[derive(Debug)]
pub(super) struct TrackedBody {
    body: Incoming,
    progress: Progress,
}

impl TrackedBody {
    pub(super) fn new(body: Incoming, progress: Progress) -> Self {
        Self { body, progress }
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if polled.is_ready() {
            self.progress.mark();
        }
        if let Poll::Ready(Some(Err(_))) = &polled {
            self.progress.broken.store(true, Ordering::Relaxed);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_counts_from_the_last_activity() {
        let (progress, began) = (Progress::now(), Instant::now());
        let waiting = {
            let progress = progress.clone();
            tokio::spawn(async move { progress.idle_for(Duration::from_secs(10)).await })
        };
        tokio::time::sleep(Duration::from_secs(7)).await;
        progress.mark();
        waiting.await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 17);
    }
}
