//! The election task for Leases and etcd: feeds events to the pure state machine and executes its actions.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{error, info};

use crate::elector::{Control, ElectionState, Fence};
use crate::lease::{Standing, Term, Timing};

const WITHDRAW_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// After this long, a stopping owner releases the lease that it has failed to shorten.
const SHORTEN_TIMEOUT: Duration = Duration::from_millis(500);

/// An output of the state machine. Actions must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<Request> {
    /// Lets the kernel answer for the VIP until the term ends.
    Offer(Term),
    /// Stops the kernel from answering for the VIP. Must complete before any later action.
    Withdraw,
    /// Sends a request; the response returns as an event.
    Ask(Request),
}

/// A request in flight.
pub(crate) type Pending<Response> = Pin<Box<dyn Future<Output = Response> + Send>>;

/// A candidate's state machine with its server. Times count from the host's boot.
pub(crate) trait Protocol: Send {
    type Event;
    type Request;
    type Response;

    /// The timer event.
    const WAKE: Self::Event;

    fn step(&mut self, now: Duration, event: Self::Event) -> Vec<Action<Self::Request>>;

    /// When the next step is due without an event.
    fn wake(&self) -> Duration;

    /// Whether the candidate has finished releasing its lease.
    fn is_out(&self) -> bool;

    fn standing(&self, now: Duration) -> Standing;

    /// Whether the server has confirmed this host's current term as the owner. The default is for protocols in which a
    /// host never owns the lease without that confirmation.
    fn is_confirmed(&self) -> bool {
        true
    }

    /// Starts a request; `None` if no server is configured.
    fn send(&self, request: Self::Request) -> Option<Pending<Self::Response>>;

    fn on_response(
        &mut self,
        now: Duration,
        response: Self::Response,
    ) -> impl Future<Output = Self::Event> + Send;

    fn on_control(&mut self, control: Control) -> Vec<Self::Event>;

    /// Asks the server directly to shorten this host's lease, and returns whether that succeeded. The default is for
    /// protocols that cannot do so.
    fn shorten(&mut self, _epoch: u64, _seconds: u32) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }

    /// The next event of a watch, where there is one. Must be cancel safe.
    fn watched(&mut self) -> impl Future<Output = Self::Event> + Send {
        std::future::pending()
    }
}

/// A running election candidate.
pub(crate) struct Campaign<P: Protocol> {
    protocol: P,
    /// The election's name in the log.
    lease: String,
    fence: Arc<dyn Fence>,
    state: ElectionState,
    pending: Option<Pending<P::Response>>,
    /// The end of the last term.
    term_end: Duration,
}

impl<P: Protocol> Campaign<P> {
    pub(crate) fn new(
        protocol: P,
        lease: String,
        fence: Arc<dyn Fence>,
        state: ElectionState,
    ) -> Self {
        Self { protocol, lease, fence, state, pending: None, term_end: Duration::ZERO }
    }

    /// Runs the election: feeds responses, watch events, control changes and timers to the state machine, until the
    /// sender of `controls` is dropped. After a request to stop, returns once the lease is released or kept for a
    /// restart, or after `grace` at the latest.
    pub(crate) async fn run(&mut self, mut controls: watch::Receiver<Control>, grace: Duration) {
        let mut stop_deadline = None;
        self.step(P::WAKE).await;

        loop {
            // All times are by the clock with which the kernel's deadline for the VIP (the fence) is compared.
            let now = self.fence.now();
            if let Some(deadline) = stop_deadline
                && self.has_finished_stopping(deadline, now)
            {
                return;
            }

            // `P::WAKE` is the event for an expired timer.
            let next_timer = self.protocol.wake();
            let wake_at = next_timer.min(stop_deadline.unwrap_or(Duration::MAX));
            let events = tokio::select! {
                response = wait_for_response(&mut self.pending) => {
                    self.pending = None;
                    let event = self.protocol.on_response(self.fence.now(), response).await;
                    vec![event]
                }
                event = self.protocol.watched() => vec![event],
                changed = controls.changed() => {
                    if changed.is_err() {
                        return;
                    }

                    let control = *controls.borrow_and_update();
                    let is_new_stop_request = control.is_stopping && stop_deadline.is_none();
                    if is_new_stop_request {
                        if self.keep_lease_for_restart(control.restart_time).await {
                            return;
                        }
                        stop_deadline = Some(self.fence.now() + grace);
                    }
                    self.protocol.on_control(control)
                }
                () = sleep(wake_at.saturating_sub(now)) => vec![P::WAKE],
            };

            for event in events {
                self.step(event).await;
            }
        }
    }

    /// Whether the `deadline` for stopping has passed, or the lease has been released.
    fn has_finished_stopping(&self, deadline: Duration, now: Duration) -> bool {
        deadline <= now || self.protocol.is_out()
    }

    /// Keeps this host's lease at shutdown instead of releasing it, so that the VIP stays here while the agent
    /// restarts. The lease is shortened to `restart_time`, in case the agent does not come back.
    ///
    /// Returns whether the server has recorded the shorter lease. Does nothing without a `restart_time`, or unless the
    /// server has confirmed this host as the owner.
    async fn keep_lease_for_restart(&mut self, restart_time: Option<Duration>) -> bool {
        let Some(restart_time) = restart_time else { return false };
        let now = self.fence.now();
        let Standing::Owner { epoch } = self.protocol.standing(now) else { return false };
        if !self.protocol.is_confirmed() {
            return false;
        }

        // Shorten the kernel's deadline for answering for the VIP (the fence) first, because the
        // write below may take effect although its request fails.
        let seconds = restart_time.as_secs_f64().ceil() as u32;
        let minus_drift_margin = Timing::usable(Duration::from_secs(seconds.into()));
        let deadline = now + minus_drift_margin;
        if self.fence.end_by(deadline).is_err() {
            return false;
        }

        let write = timeout(SHORTEN_TIMEOUT, self.protocol.shorten(epoch, seconds));
        let is_kept = write.await.unwrap_or(false);
        if is_kept {
            info!(lease = %self.lease, seconds, "keeping the Lease for the next agent, because a move ends connections");
        }
        is_kept
    }

    /// Passes an event to the state machine, and executes the actions that it returns in order. Then publishes whether
    /// this host is the owner (its `standing`).
    async fn step(&mut self, event: P::Event) {
        // The fence is the kernel's deadline for answering for the VIP, and supplies the clock. `Offer` extends the
        // fence, `Withdraw` closes it, and `Ask` sends a request to the server.
        for action in self.protocol.step(self.fence.now(), event) {
            match action {
                Action::Offer(term) => self.extend_fence(term),
                Action::Withdraw => withdraw(&*self.fence, self.term_end).await,
                Action::Ask(request) => self.pending = self.protocol.send(request),
            }
        }

        self.state.publish(self.protocol.standing(self.fence.now()), &self.lease);
    }

    /// Lets the kernel answer for the VIP until `term` ends, and logs a failure to do so.
    fn extend_fence(&mut self, term: Term) {
        self.term_end = term.until;

        // Both calls set the kernel's deadline (the fence). `offer` is for a term that the server has confirmed, and
        // `keep` for one that it has not.
        let is_confirmed = self.protocol.is_confirmed();
        let result = if is_confirmed { self.fence.offer(term) } else { self.fence.keep(term) };
        if let Err(error) = result {
            error!(lease = %self.lease, %error, "failed to extend the fence deadline");
        }
    }
}

/// Waits for the request in flight, or forever if there is none.
async fn wait_for_response<Response>(pending: &mut Option<Pending<Response>>) -> Response {
    match pending {
        Some(pending) => pending.await,
        None => std::future::pending().await,
    }
}

/// Stops the kernel from answering for the VIP. Retries until that succeeds or the last term expires.
async fn withdraw(fence: &dyn Fence, term_end: Duration) {
    while let Err(error) = fence.withdraw() {
        error!(%error, "failed to clear the fence deadline; retrying");
        if term_end <= fence.now() {
            return;
        }
        sleep(WITHDRAW_RETRY_INTERVAL).await;
    }
}
