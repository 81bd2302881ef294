//! A candidate at work: a task with its clock, its fence, and etcd.

use std::future::Future;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::gateway::{self, KeyPrefix};
use super::{Action, Answer, Candidate, Event, Request};
use crate::elector::{Elector, Fence, Office, Wish, withdraw};
use crate::lease::Timing;
use crate::trouble::LastError;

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

type Pending = Pin<Box<dyn Future<Output = Result<Answer, String>> + Send>>;

struct Task {
    candidate: Candidate,
    settings: Settings,
    prefix: KeyPrefix,
    clients: Vec<Client>,
    /// Which of them answered last.
    current: usize,
    fence: Arc<dyn Fence>,
    office: Office,
    pending: Option<Pending>,
    /// The end of the last term.
    until: Duration,
    last_error: LastError,
}

/// Stands from now on, by way of any of these servers.
pub fn stand(clients: Vec<Client>, settings: Settings, fence: Arc<dyn Fence>) -> Elector {
    Elector::start(|wishes, office| {
        let seed = RandomState::new().build_hasher().finish();
        let task = Task {
            candidate: Candidate::new(settings.name.clone(), settings.timing, seed),
            prefix: KeyPrefix::new(settings.election.clone(), settings.name.clone()),
            settings,
            clients,
            current: 0,
            fence,
            office,
            pending: None,
            until: Duration::ZERO,
            last_error: LastError::default(),
        };
        task.run(wishes)
    })
}

impl Task {
    async fn run(mut self, mut wish: watch::Receiver<Wish>) {
        let mut leave_by = None;
        self.step(Event::Wake).await;
        loop {
            let now = self.fence.now();
            if leave_by.is_some_and(|end| end <= now || self.candidate.is_out()) {
                return;
            }
            let wake = self.candidate.wake().min(leave_by.unwrap_or(Duration::MAX));
            let event = tokio::select! {
                result = ended(&mut self.pending) => {
                    self.pending = None;
                    Event::Answered(self.ended(result))
                }
                changed = wish.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let wish = *wish.borrow_and_update();
                    if wish.ends {
                        leave_by = Some(self.fence.now() + self.settings.timing.renew);
                    }
                    Event::Fit(wish.stands())
                }
                () = sleep(wake.saturating_sub(now)) => Event::Wake,
            };
            self.step(event).await;
        }
    }

    /// One turn. Nothing that follows an end may be done before the kernel knows of it.
    async fn step(&mut self, event: Event) {
        for action in self.candidate.step(self.fence.now(), event) {
            match action {
                Action::Offer(term) => {
                    self.until = term.until;
                    if let Err(error) = self.fence.offer(term) {
                        error!("not extended: {error}");
                    }
                }
                Action::Withdraw => withdraw(&*self.fence, self.until).await,
                Action::Ask(request) => self.pending = self.ask(request),
            }
        }
        self.office.tell(self.candidate.standing(self.fence.now()), &self.settings.election);
    }

    fn ask(&self, request: Request) -> Option<Pending> {
        let client = self.clients.get(self.current)?.clone();
        let (prefix, length) = (self.prefix.clone(), self.settings.timing.request());
        let (path, body) = prefix.question(request, self.settings.timing.lease);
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

    fn ended(&mut self, result: Result<Answer, String>) -> Answer {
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
        answer
    }
}

/// Waits for the request under way, where there is one.
async fn ended(pending: &mut Option<Pending>) -> Result<Answer, String> {
    match pending {
        Some(pending) => pending.await,
        None => std::future::pending().await,
    }
}
