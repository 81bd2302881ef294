//! The task of a candidate, by Lease or in etcd: it passes events to the pure state machine and carries
//! out the actions.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::error;

use crate::elector::{Fence, Office, Wish};
use crate::lease::{Standing, Term};

/// Between two attempts to silence this host.
const WITHDRAW_AGAIN: Duration = Duration::from_millis(100);

/// What is to be done, in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<Request> {
    /// The kernel may answer that long.
    Offer(Term),
    /// The kernel must not answer any more. Nothing that follows may be done before it knows.
    Withdraw,
    /// Asks the server; the answer comes back as an event.
    Ask(Request),
}

/// A request under way.
pub(crate) type Pending<Response> = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A candidate's state machine with its server. Times count from the host's boot.
pub(crate) trait Protocol: Send {
    type Event;
    type Request;
    type Response;

    /// Time has passed.
    const WAKE: Self::Event;

    fn step(&mut self, now: Duration, event: Self::Event) -> Vec<Action<Self::Request>>;

    /// When the next step is due without an event.
    fn wake(&self) -> Duration;

    /// Whether the candidate has given everything back.
    fn is_out(&self) -> bool;

    fn standing(&self, now: Duration) -> Standing;

    /// Starts a request; nothing where there is no server.
    fn ask(&self, request: Self::Request) -> Option<Pending<Self::Response>>;

    fn answered(
        &mut self,
        now: Duration,
        response: Self::Response,
    ) -> impl Future<Output = Self::Event> + Send;

    fn wished(&mut self, wish: Wish) -> Vec<Self::Event>;

    /// The next event of a watch, where there is one. Must be cancel safe.
    fn watched(&mut self) -> impl Future<Output = Self::Event> + Send {
        std::future::pending()
    }
}

/// A candidate at work.
pub(crate) struct Campaign<P: Protocol> {
    protocol: P,
    /// The election's name in the log.
    lease: String,
    fence: Arc<dyn Fence>,
    office: Office,
    pending: Option<Pending<P::Response>>,
    /// The end of the last term.
    until: Duration,
}

impl<P: Protocol> Campaign<P> {
    pub(crate) fn new(protocol: P, lease: String, fence: Arc<dyn Fence>, office: Office) -> Self {
        Self { protocol, lease, fence, office, pending: None, until: Duration::ZERO }
    }

    /// Runs until the elector is dropped or stopped; after a stop for `grace` at most.
    pub(crate) async fn run(&mut self, mut wishes: watch::Receiver<Wish>, grace: Duration) {
        let mut leave_by = None;
        self.step(P::WAKE).await;
        loop {
            let now = self.fence.now();
            if leave_by.is_some_and(|end| end <= now || self.protocol.is_out()) {
                return;
            }
            let wake = self.protocol.wake().min(leave_by.unwrap_or(Duration::MAX));
            let events = tokio::select! {
                response = response(&mut self.pending) => {
                    self.pending = None;
                    let event = self.protocol.answered(self.fence.now(), response).await;
                    vec![event]
                }
                event = self.protocol.watched() => vec![event],
                changed = wishes.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let wish = *wishes.borrow_and_update();
                    if wish.ends && leave_by.is_none() {
                        leave_by = Some(self.fence.now() + grace);
                    }
                    self.protocol.wished(wish)
                }
                () = sleep(wake.saturating_sub(now)) => vec![P::WAKE],
            };
            for event in events {
                self.step(event).await;
            }
        }
    }

    async fn step(&mut self, event: P::Event) {
        for action in self.protocol.step(self.fence.now(), event) {
            match action {
                Action::Offer(term) => {
                    self.until = term.until;
                    if let Err(error) = self.fence.offer(term) {
                        error!(lease = %self.lease, "not extended: {error}");
                    }
                }
                Action::Withdraw => withdraw(&*self.fence, self.until).await,
                Action::Ask(request) => self.pending = self.protocol.ask(request),
            }
        }
        self.office.tell(self.protocol.standing(self.fence.now()), &self.lease);
    }
}

/// Waits for the request under way, where there is one.
async fn response<Response>(pending: &mut Option<Pending<Response>>) -> Response {
    match pending {
        Some(pending) => pending.await,
        None => std::future::pending().await,
    }
}

/// Has the kernel silence this host. Returns only when that is so: by the kernel's word, or because the
/// last term has ended.
async fn withdraw(fence: &dyn Fence, until: Duration) {
    while let Err(error) = fence.withdraw() {
        error!("not ended, trying again: {error}");
        if until <= fence.now() {
            return;
        }
        sleep(WITHDRAW_AGAIN).await;
    }
}
