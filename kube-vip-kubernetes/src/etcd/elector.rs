//! A candidate with etcd as its server.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use tokio::time::timeout;
use tracing::{info, warn};

use super::gateway::{self, KeyPrefix};
use super::{Action, Answer, Candidate, Event, Request};
use crate::campaign::{Campaign, Pending, Protocol};
use crate::elector::{Elector, Fence, Wish};
use crate::error::LastError;
use crate::lease::{Standing, Timing};

/// What a candidate has to know.
#[derive(Clone, Debug)]
pub struct Settings {
    /// What is stood for: the Go program's `NAMESPACE-LEASE`.
    pub election: String,
    /// Who stands.
    pub name: String,
    /// How long things take.
    pub timing: Timing,
}

struct EtcdProtocol {
    candidate: Candidate,
    timing: Timing,
    prefix: KeyPrefix,
    clients: Vec<Client>,
    /// Which of them answered last.
    current: usize,
    last_error: LastError,
}

/// Stands from now on, by way of any of these servers.
pub fn stand(clients: Vec<Client>, settings: Settings, fence: Arc<dyn Fence>) -> Elector {
    Elector::start(|wishes, office| async move {
        let Settings { election, name, timing } = settings;
        let seed = RandomState::new().build_hasher().finish();
        let protocol = EtcdProtocol {
            candidate: Candidate::new(name.clone(), timing, seed),
            timing,
            prefix: KeyPrefix::new(election.clone(), name),
            clients,
            current: 0,
            last_error: LastError::default(),
        };
        Campaign::new(protocol, election, fence, office).run(wishes, timing.renew).await;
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

    fn wake(&self) -> Duration {
        self.candidate.wake()
    }

    fn is_out(&self) -> bool {
        self.candidate.is_out()
    }

    fn standing(&self, now: Duration) -> Standing {
        self.candidate.standing(now)
    }

    fn ask(&self, request: Request) -> Option<Pending<Self::Response>> {
        let client = self.clients.get(self.current)?.clone();
        let (prefix, length) = (self.prefix.clone(), self.timing.request());
        let (path, body) = prefix.question(request, self.timing.lease);
        Some(Box::pin(async move {
            let http = gateway::http(path, &body).map_err(|error| error.to_string())?;
            match timeout(length, client.request(http)).await {
                Ok(Ok(body)) => prefix
                    .answer(request, &body)
                    .ok_or_else(|| format!("an answer that is not understood: {body}")),
                Ok(Err(error)) => gateway::refusal(&error).ok_or_else(|| error.to_string()),
                Err(_) => Err(format!("no answer within {length:?}")),
            }
        }))
    }

    async fn answered(&mut self, _: Duration, result: Self::Response) -> Event {
        let (answer, trouble) = match result {
            Ok(answer) => (answer, None),
            Err(trouble) => {
                // Another one may be well.
                self.current = (self.current + 1) % self.clients.len().max(1);
                (Answer::Lost, Some(trouble))
            }
        };
        self.last_error.note(
            trouble,
            |trouble| warn!("etcd: {trouble}"),
            || info!("etcd answers again"),
        );
        Event::Answered(answer)
    }

    fn wished(&mut self, wish: Wish) -> Vec<Event> {
        vec![Event::Fit(wish.stands())]
    }
}
