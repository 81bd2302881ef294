//! Runs the election state machine against etcd.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use tokio::time::timeout;
use tracing::{info, warn};

use super::gateway::{self, KeyPrefix};
use super::{Action, Answer, Candidate, Event, Request};
use crate::campaign::{Campaign, Pending, Protocol};
use crate::elector::{Control, Elector, Fence};
use crate::error::LastError;
use crate::lease::{Standing, Timing};

/// The settings of an etcd election.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The election name: `NAMESPACE-LEASE`, as in Go kube-vip.
    pub election: String,
    /// This node's name.
    pub name: String,
    pub timing: Timing,
}

struct EtcdProtocol {
    candidate: Candidate,
    timing: Timing,
    prefix: KeyPrefix,
    clients: Vec<Client>,
    /// The index of the client in use.
    client_index: usize,
    last_error: LastError,
}

/// Stands for election in etcd: spawns the task that campaigns. After an error, the task fails over to the next of
/// `clients`. Through `fence`, it tells the kernel until when this host may answer for the VIP.
pub fn stand(clients: Vec<Client>, settings: Settings, fence: Arc<dyn Fence>) -> Elector {
    Elector::start(|controls, state| async move {
        let Settings { election, name, timing } = settings;
        // It seeds the etcd lease IDs.
        let seed = fastrand::u64(..);
        let protocol = EtcdProtocol {
            candidate: Candidate::new(name.clone(), timing, seed),
            timing,
            prefix: KeyPrefix::new(election.clone(), name),
            clients,
            client_index: 0,
            last_error: LastError::default(),
        };

        // On shutdown, try to revoke the lease for at most the renew deadline.
        let shutdown_grace = timing.renew;
        Campaign::new(protocol, election, fence, state).run(controls, shutdown_grace).await;
    })
}

impl Protocol for EtcdProtocol {
    type Event = Event;
    type Request = Request;
    type Response = Result<Answer, String>;

    const WAKE: Event = Event::Wake;

    fn step(&mut self, now: Duration, event: Event) -> Vec<Action> {
        self.candidate.step(now, event)
    }

    /// Returns the deadline for the next step, as time since boot.
    fn wake(&self) -> Duration {
        self.candidate.wake()
    }

    /// Whether this host has finished leaving the election.
    fn is_out(&self) -> bool {
        self.candidate.is_out()
    }

    fn standing(&self, now: Duration) -> Standing {
        self.candidate.standing(now)
    }

    /// Starts a request to the current etcd endpoint, with a timeout; `None` if there is no
    /// endpoint.
    fn send(&self, request: Request) -> Option<Pending<Self::Response>> {
        let client = self.clients.get(self.client_index)?.clone();
        let prefix = self.prefix.clone();
        let limit = self.timing.request();
        let (path, body) = prefix.encode(request, self.timing.lease);

        Some(Box::pin(async move {
            let post = gateway::json_post(path, &body).map_err(|error| error.to_string())?;
            let Ok(result) = timeout(limit, client.request(post)).await else {
                return Err(format!("request timed out after {limit:?}"));
            };

            match result {
                Ok(response) => prefix
                    .parse_response(request, &response)
                    .ok_or_else(|| format!("invalid response: {response}")),
                Err(error) if gateway::is_lease_not_found(&error) => Ok(Answer::Gone),
                Err(error) => Err(error.to_string()),
            }
        }))
    }

    /// Turns the result of a request into an event for the state machine. After an error, the next
    /// request goes to another endpoint.
    async fn on_response(&mut self, _: Duration, result: Self::Response) -> Event {
        let (answer, error) = match result {
            Ok(answer) => (answer, None),
            Err(error) => {
                // Fail over to the next endpoint.
                self.client_index = (self.client_index + 1) % self.clients.len().max(1);
                (Answer::Lost, Some(error))
            }
        };

        self.last_error.note(
            error,
            |error| warn!(%error, "etcd request failed"),
            || info!("etcd is available again"),
        );
        Event::Answered(answer)
    }

    /// Converts the caller's inputs (`control`) into events. Only this host's eligibility matters to an etcd election.
    fn on_control(&mut self, control: Control) -> Vec<Event> {
        let eligibility_event = Event::Fit(control.is_eligible());
        vec![eligibility_event]
    }
}
