//! Limits concurrent HTTP connections, evicting idle ones so that they cannot block new clients.

use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// The connections of one listener.
pub(super) struct Connections {
    capacity: usize,
    tasks: JoinSet<()>,
    open: Vec<Connection>,
}

struct Connection {
    idle_since: IdleSince,
    task: AbortHandle,
}

/// When a connection became idle; `None` while it handles a request.
#[derive(Clone)]
pub(super) struct IdleSince(Arc<Mutex<Option<Instant>>>);

impl Connections {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, tasks: JoinSet::new(), open: Vec::new() }
    }

    /// Spawns the task that `serve` returns for a new connection; `serve` gets a handle with which to mark the
    /// connection as busy. If the limit of connections is reached, the one that has been idle longest is closed first.
    pub(super) fn add<F>(&mut self, serve: impl FnOnce(IdleSince) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        // Reap the tasks that have finished.
        while self.tasks.try_join_next().is_some() {}
        self.open.retain(|connection| !connection.task.is_finished());

        if self.open.len() >= self.capacity {
            self.close_longest_idle();
        }

        let idle_since = IdleSince(Arc::new(Mutex::new(Some(Instant::now()))));
        let task = self.tasks.spawn(serve(idle_since.clone()));
        self.open.push(Connection { idle_since, task });
    }

    /// Closes the connection that has been idle longest. A busy one is closed only if none is idle.
    fn close_longest_idle(&mut self) {
        let longest_idle = self.open.iter().enumerate().min_by_key(|(_, connection)| {
            let idle_since = connection.idle_since.get();
            let is_busy = idle_since.is_none();
            // Idle connections sort before busy ones, and among them the earliest time comes first.
            (is_busy, idle_since)
        });

        if let Some((index, _)) = longest_idle {
            let connection = self.open.remove(index);
            connection.task.abort();
        }
    }
}

impl IdleSince {
    fn get(&self) -> Option<Instant> {
        *self.0.lock()
    }

    fn set_idle_since(&self, since: Option<Instant>) {
        *self.0.lock() = since;
    }

    /// Marks the connection as busy until `answer` completes.
    pub(super) async fn busy_during<T>(&self, answer: impl Future<Output = T>) -> T {
        self.set_idle_since(None);
        let answer = answer.await;
        self.set_idle_since(Some(Instant::now()));
        answer
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::sync::mpsc;
    use tokio::time::{advance, timeout};

    use super::Connections;

    #[tokio::test(start_paused = true)]
    async fn the_longest_idle_connection_is_evicted() {
        let mut connections = Connections::new(3);
        let mut ends = Vec::new();
        for number in 0..4 {
            let (alive, end) = mpsc::channel::<()>(1);
            ends.push(end);
            connections.add(|idle| async move {
                let _alive = alive;
                match number {
                    // The oldest one is being answered.
                    0 => idle.busy_during(pending()).await,
                    _ => pending().await,
                }
            });
            advance(Duration::from_secs(1)).await;
            tokio::task::yield_now().await;
        }
        for (number, end) in ends.iter_mut().enumerate() {
            let ended = timeout(Duration::from_secs(1), end.recv()).await.is_ok();
            assert_eq!(ended, number == 1, "connection {number}");
        }
    }
}
