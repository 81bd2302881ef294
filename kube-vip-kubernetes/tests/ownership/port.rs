//! The outside world of the code under test: a kernel with a virtual clock, and requests that the simulation answers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use kube_vip_kubernetes::lease::{LeaseName, Snapshot, Term};
use kube_vip_kubernetes::ownership::{Api, ApiError, Kernel, Legacy, Outcome};

use crate::server::{Call, Reply};

/// Outlives the agents of its node.
#[derive(Clone, Default)]
pub(crate) struct Fence {
    pub(crate) now: Rc<Cell<Duration>>,
    pub(crate) deadlines: Rc<RefCell<BTreeMap<IpAddr, Duration>>>,
}

impl Kernel for Fence {
    fn now(&self) -> Duration {
        self.now.get()
    }

    fn offer(&mut self, address: &IpAddr, term: Term) -> io::Result<()> {
        self.deadlines.borrow_mut().insert(*address, term.until);
        Ok(())
    }

    fn withdraw(&mut self, address: &IpAddr) -> io::Result<()> {
        self.deadlines.borrow_mut().remove(address);
        Ok(())
    }
}

#[derive(Default)]
pub(crate) struct Mailbox {
    pub(crate) call: Option<Call>,
    pub(crate) reply: Option<Reply>,
    /// Set between rounds; the next one starts when it is cleared.
    pub(crate) outcome: Option<Outcome>,
    pub(crate) legacy_leases: Vec<(IpAddr, LeaseName)>,
    version: u64,
}

#[derive(Clone, Default)]
pub(crate) struct Port(pub(crate) Rc<RefCell<Mailbox>>);

impl Port {
    pub(crate) async fn pause(&self, outcome: Outcome) {
        self.0.borrow_mut().outcome = Some(outcome).filter(|it| *it != Outcome::Progress);
        poll_fn(|_| self.0.borrow().outcome.map_or(Poll::Ready(()), |_| Poll::Pending)).await;
    }

    async fn call(&self, call: Call) -> Reply {
        self.0.borrow_mut().call = Some(call);
        poll_fn(|_| self.0.borrow_mut().reply.take().map_or(Poll::Pending, Poll::Ready)).await
    }
}

impl Api for Port {
    async fn read_registry(&mut self) -> Result<String, ApiError> {
        let Reply::Registry(version, text) = self.call(Call::ReadRegistry).await else {
            return Err(ApiError::Failed("timeout".into()));
        };
        self.0.borrow_mut().version = version;
        Ok(text)
    }

    async fn write_registry(&mut self, text: String) -> Result<(), ApiError> {
        let version = self.0.borrow().version;
        match self.call(Call::WriteRegistry(version, text)).await {
            Reply::Written(true) => Ok(()),
            Reply::Written(false) => Err(ApiError::Conflict),
            _ => Err(ApiError::Failed("timeout".into())),
        }
    }

    async fn read_leases(
        &mut self,
        names: &BTreeSet<LeaseName>,
    ) -> BTreeMap<LeaseName, Option<Snapshot>> {
        match self.call(Call::ReadLeases(names.clone())).await {
            Reply::Leases(leases) => leases,
            _ => BTreeMap::new(),
        }
    }
}

impl Legacy for Port {
    fn leases(&self, addresses: &BTreeSet<IpAddr>) -> Vec<(IpAddr, LeaseName)> {
        self.0
            .borrow()
            .legacy_leases
            .iter()
            .filter(|(it, _)| addresses.contains(it))
            .cloned()
            .collect()
    }

    async fn probe(&mut self, addresses: &BTreeSet<IpAddr>) -> BTreeMap<IpAddr, String> {
        match self.call(Call::Probe(addresses.clone())).await {
            Reply::Responders(responders) => responders,
            _ => BTreeMap::new(),
        }
    }
}
