//! Waits for a deadline that moves with every message.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep};

/// Ready once `deadline` has passed. A deadline that moves on costs nothing until `timer` fires.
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
