//! One agent process: the product's electors, ownership state and claimer, wired as in `election/kubernetes/`.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::{
    Action, Answer, Candidate, Event, LeaseName, Now, Snapshot, Standing, Term, Timing,
};
use kube_vip_kubernetes::ownership::{Claimer, Outcome, Shared};

use crate::config::{Mode, Vips, vips};
use crate::port::{Fence, Port};
use crate::rng::Rng;
use crate::server::{Call, Object, Reply, Service, lease_of, sight};
use crate::succession::{Holder, Successions};

pub(crate) const TIMING: Timing = Timing {
    lease: Duration::from_secs(15),
    renew: Duration::from_secs(10),
    retry: Duration::from_secs(3),
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Version {
    Current,
    Released,
    /// Answers under the Lease of any Service at an address.
    Go,
}

#[derive(Clone, Debug)]
pub(crate) enum Input {
    Timer,
    Services(Vec<Service>),
    Lease(LeaseName, Option<Object>),
    /// For the elector with this id, or for [`CLAIMER`].
    Reply(u64, Reply),
    Sigterm,
}

const CLAIMER: u64 = 0;

struct Elector {
    id: u64,
    candidate: Candidate,
    part: Participation,
    uid: String,
    term: Option<Term>,
}

pub(crate) struct Agent {
    name: String,
    version: Version,
    mode: Mode,
    fence: Fence,
    rng: Rng,
    vips: Vips,
    electors: BTreeMap<LeaseName, Elector>,
    ownership: Shared<Fence>,
    claimer: Pin<Box<dyn Future<Output = ()>>>,
    port: Port,
    successions: Successions,
    is_stopping: bool,
    has_news: bool,
    retry_at: Duration,
    pub(crate) calls: Vec<(u64, Call)>,
}

impl Agent {
    pub(crate) fn start(
        name: String,
        version: Version,
        mode: Mode,
        fence: Fence,
        seed: u64,
    ) -> Self {
        fence.deadlines.borrow_mut().clear();
        let (ownership, port) = (Shared::new(fence.clone(), TIMING), Port::default());
        let mut claimer =
            Claimer::new(ownership.clone(), port.clone(), port.clone(), &name, TIMING);
        let pauses = port.clone();
        let claimer = Box::pin(async move {
            loop {
                pauses.pause(claimer.round().await).await;
            }
        });
        Self {
            name,
            version,
            mode,
            fence,
            rng: Rng(seed),
            vips: Vips::new(),
            electors: BTreeMap::new(),
            ownership,
            claimer,
            port,
            successions: Successions::default(),
            is_stopping: false,
            has_news: true,
            retry_at: Duration::MAX,
            calls: Vec::new(),
        }
    }

    pub(crate) fn next_timer(&self) -> Duration {
        self.electors.values().map(|it| it.candidate.wake()).fold(self.retry_at, Duration::min)
    }

    pub(crate) fn handle(&mut self, now: Now, input: Input) {
        self.fence.now.set(now.boot);
        let is_claimers = matches!(input, Input::Reply(CLAIMER, _));
        match input {
            Input::Timer => {
                let due = self.electors.iter().filter(|(_, it)| it.candidate.wake() <= now.boot);
                for lease in due.map(|(lease, _)| lease.clone()).collect::<Vec<_>>() {
                    self.step(now, &lease, Event::Wake, None);
                }
                if self.retry_at <= now.boot {
                    (self.has_news, self.retry_at) = (true, Duration::MAX);
                }
            }
            Input::Services(services) => self.configure(now, &services),
            Input::Lease(lease, object) => {
                self.step(now, &lease, Event::Heard(sight(object.as_ref())), object.map(|it| it.1));
            }
            Input::Reply(CLAIMER, reply) => self.port.0.borrow_mut().reply = Some(reply),
            Input::Reply(id, reply) => {
                let Some((lease, _)) = self.electors.iter().find(|(_, it)| it.id == id) else {
                    return;
                };
                let (answer, snapshot) = match reply {
                    Reply::Elected(answer, snapshot) => (answer, snapshot),
                    _ => (Answer::Lost, None),
                };
                self.step(now, &lease.clone(), Event::Answered(answer), snapshot);
            }
            Input::Sigterm => (self.is_stopping, self.has_news) = (true, true),
        }
        match self.version {
            Version::Current if self.has_news || is_claimers => self.settle(now),
            Version::Current => {}
            Version::Released | Version::Go => self.settle_legacy(now),
        }
    }

    fn configure(&mut self, now: Now, services: &[Service]) {
        let before = std::mem::replace(&mut self.vips, vips(self.mode, services));
        if self.version == Version::Released {
            self.successions.configure(&before, &self.vips, holder(&self.electors, now), now.boot);
        }
        for address in
            before.keys().chain(self.vips.keys()).filter(|it| before.get(it) != self.vips.get(it))
        {
            self.ownership
                .lock()
                .assign(*address, self.vips.get(address).map(|it| (&it.lease, &it.companions)));
        }
        let legacy_leases = services.iter().flat_map(|service| {
            let lease = if self.mode == Mode::PerService {
                self.mode.shared().first
            } else {
                lease_of(service.name)
            };
            service.addresses.iter().map(move |address| (*address, lease.clone()))
        });
        self.port.0.borrow_mut().legacy_leases = legacy_leases.collect();
        self.has_news = true;
    }

    fn settle(&mut self, now: Now) {
        let mut ownership = self.ownership.lock();
        ownership.refresh();
        let mut parts: BTreeMap<_, _> =
            ownership.leases().map(|it| (it.clone(), Participation::Takes)).collect();
        parts.extend(ownership.companion_parts());
        drop(ownership);
        self.stand(now, parts);
        loop {
            let _ = self.claimer.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let mut mailbox = self.port.0.borrow_mut();
            match mailbox.outcome {
                None => self.calls.extend(mailbox.call.take().map(|call| (CLAIMER, call))),
                Some(_) if self.has_news => {
                    (mailbox.outcome, self.has_news) = (None, false);
                    continue;
                }
                Some(Outcome::Blocked) => {
                    self.retry_at = now.boot + Duration::from_millis(self.rng.between(1, 3000));
                }
                Some(_) => {}
            }
            return;
        }
    }

    fn settle_legacy(&mut self, now: Now) {
        self.successions.settle(&self.vips, holder(&self.electors, now), now.boot);
        let mut parts = self.successions.parts(&self.vips, holder(&self.electors, now));
        let is_go = self.version == Version::Go;
        parts.extend(
            self.vips
                .values()
                .filter(|_| is_go)
                .flat_map(|it| &it.companions)
                .map(|it| (it.clone(), Participation::Takes)),
        );
        self.stand(now, parts);
        let deadlines = self.vips.iter().filter_map(|(address, vip)| {
            let leases = vip
                .companions
                .iter()
                .filter(|_| is_go)
                .chain(self.successions.lease_of(address, &vip.lease));
            Some((
                *address,
                leases.filter_map(|it| Some(self.electors.get(it)?.term?.until)).max()?,
            ))
        });
        self.fence.deadlines.replace(deadlines.collect());
    }

    fn stand(&mut self, now: Now, mut parts: BTreeMap<LeaseName, Participation>) {
        if self.mode != Mode::PerService {
            parts.insert(self.mode.shared().first, Participation::Takes);
        }
        for (lease, _) in self.electors.extract_if(.., |lease, _| !parts.contains_key(lease)) {
            self.ownership.lock().forget(&lease);
        }
        for (lease, part) in parts {
            let part = if self.is_stopping { Participation::Leaves } else { part };
            let elector = self.electors.entry(lease.clone()).or_insert_with(|| {
                let id = self.rng.next() | 1;
                let candidate = Candidate::new(self.name.clone(), TIMING, true, id);
                Elector {
                    id,
                    candidate,
                    part: Participation::Takes,
                    uid: String::new(),
                    term: None,
                }
            });
            if std::mem::replace(&mut elector.part, part) != part {
                self.step(now, &lease, Event::Waits(part == Participation::Waits), None);
                self.step(now, &lease, Event::Fit(part != Participation::Leaves), None);
            }
        }
    }

    fn step(&mut self, now: Now, lease: &LeaseName, event: Event, snapshot: Option<Snapshot>) {
        let Some(elector) = self.electors.get_mut(lease) else { return };
        let mut ownership = self.ownership.lock();
        if let Some(snapshot) = snapshot {
            self.has_news |= ownership.observe(lease, &snapshot, &self.name);
            elector.uid = snapshot.uid;
        }
        self.has_news |= elector.term.take_if(|term| term.until <= now.boot).is_some();
        for action in elector.candidate.step(now, event) {
            match action {
                Action::Offer(term) => {
                    elector.term = Some(term);
                    self.has_news |= ownership.offer(lease, &elector.uid, term);
                }
                Action::Withdraw => {
                    (elector.term, self.has_news) = (None, true);
                    ownership.withdraw(lease).expect("the simulated kernel never fails");
                }
                Action::Ask(request) => {
                    let is_legacy = self.version != Version::Current;
                    self.calls.push((
                        elector.id,
                        Call::Elect { lease: lease.clone(), request, is_legacy },
                    ));
                }
            }
        }
    }
}

fn holder(electors: &BTreeMap<LeaseName, Elector>, now: Now) -> impl Fn(&LeaseName) -> Holder {
    move |lease| match electors.get(lease).map(|it| it.candidate.standing(now.boot)) {
        Some(Standing::Owner { .. }) => Holder::This,
        Some(Standing::Follower { holder: Some(_) }) => Holder::Other,
        _ => Holder::None,
    }
}
