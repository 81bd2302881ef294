//! Waits for a deadline that moves with every message.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep};

/// Polls `timer`, and is ready once `deadline` has passed.
///
/// An idle deadline moves later with every message, and resetting the timer each time would be costly. So the timer is
/// reset at once only for an earlier deadline. For a later one, it is left to fire, and is set again then.
pub(super) fn poll_deadline(
    mut timer: Pin<&mut Sleep>,
    context: &mut Context<'_>,
    deadline: Instant,
) -> Poll<()> {
    if deadline < timer.deadline() {
        timer.as_mut().reset(deadline);
    }

    loop {
        ready!(timer.as_mut().poll(context));
        if deadline <= timer.deadline() {
            return Poll::Ready(());
        }
        timer.as_mut().reset(deadline);
    }
}
