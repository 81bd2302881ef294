//! Helpers for watch channels.

use tokio::sync::watch;

/// Updates `channel`, notifying receivers only if the value differs.
pub(super) fn send_if_changed<T: PartialEq>(channel: &watch::Sender<T>, value: T) {
    channel.send_if_modified(|current| {
        let is_changed = *current != value;
        *current = value;
        is_changed
    });
}

/// A receiver whose value never changes.
pub(super) fn constant<T>(value: T) -> watch::Receiver<T> {
    let (_, receiver) = watch::channel(value);
    receiver
}
