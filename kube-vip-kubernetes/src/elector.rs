//! What elections by a Lease and in etcd have in common: a host that stands, and the fence that ends what
//! it holds.

use std::fmt;
use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, info};

use crate::lease::{Standing, Term};

/// What keeps a host from answering past its time.
pub trait Fence: Send + Sync + 'static {
    /// Time since the host's boot, by the clock that a term's end is compared with.
    fn now(&self) -> Duration;

    /// This host may answer until the term ends.
    ///
    /// # Errors
    ///
    /// The kernel does not know of it: the host answers for shorter than it might.
    fn offer(&self, term: Term) -> io::Result<()>;

    /// This host must not answer any more.
    ///
    /// # Errors
    ///
    /// The kernel does not know of it: the last term holds to its end.
    fn withdraw(&self) -> io::Result<()>;
}

/// This host as a candidate. Losing ends nothing: the host stands again. One that is dropped is like a
/// process that was killed: its last term holds to its end.
#[derive(Debug)]
pub struct Elector {
    wish: watch::Sender<Wish>,
    standing: watch::Receiver<Standing>,
    task: JoinHandle<()>,
}

/// What a host does about a lease that several can have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Part {
    /// It takes it as soon as it is free.
    #[default]
    Takes,
    /// It lets others come first.
    Waits,
    /// It gives it back, and leaves it to others.
    Leaves,
}

/// What a candidate is asked to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wish {
    fit: bool,
    barred: bool,
    part: Part,
    /// Others serve better.
    reserve: bool,
    /// It is to end.
    pub(crate) ends: bool,
}

impl Wish {
    const FIRST: Self =
        Self { fit: true, barred: false, part: Part::Takes, reserve: false, ends: false };

    /// Whether it may own.
    pub(crate) fn stands(self) -> bool {
        self.fit && !self.barred && !self.ends && self.part != Part::Leaves
    }

    /// Whether others are to come first.
    pub(crate) fn waits(self) -> bool {
        self.part == Part::Waits || self.reserve
    }
}

impl Elector {
    /// Stands from now on: the task hears wishes, and ends when nobody has any more.
    pub(crate) fn start<T>(task: impl FnOnce(watch::Receiver<Wish>, Office) -> T) -> Self
    where
        T: Future<Output = ()> + Send + 'static,
    {
        let wish = watch::Sender::new(Wish::FIRST);
        let standing = watch::Sender::new(Standing::Follower { holder: None });
        let watched = standing.subscribe();
        let task = tokio::spawn(task(wish.subscribe(), Office { standing }));
        Self { wish, standing: watched, task }
    }

    /// Where this host stands, now and whenever that changes.
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.standing.clone()
    }

    /// Whether this host can own. One that cannot gives back what it owns and stands aside.
    pub fn set_eligible(&self, fit: bool) {
        self.change(|wish| wish.fit = fit);
    }

    /// Which part it has among those that can own. One that leaves gives back what it owns.
    pub fn set_part(&self, part: Part) {
        self.change(|wish| wish.part = part);
    }

    /// Whether this host serves less than others, which then come first.
    pub fn set_reserve(&self, reserve: bool) {
        self.change(|wish| wish.reserve = reserve);
    }

    /// Whether nobody who counts as this host does may own now; then it gives back what it owns.
    pub fn set_barred(&self, barred: bool) {
        self.change(|wish| wish.barred = barred);
    }

    fn change(&self, change: impl FnOnce(&mut Wish)) {
        self.wish.send_if_modified(|wish| {
            let before = *wish;
            change(wish);
            *wish != before
        });
    }

    /// Gives back what it owns, if it reaches anybody, and ends.
    pub async fn stop(self) {
        self.change(|wish| wish.ends = true);
        // The task ends by itself within the renew deadline.
        if let Err(error) = self.task.await {
            error!("the election has failed: {error}");
        }
    }
}

/// What is known of where this host stands.
#[derive(Debug)]
pub(crate) struct Office {
    standing: watch::Sender<Standing>,
}

impl Office {
    /// Tells of it, if it has changed; `lease` is what is stood for.
    pub(crate) fn tell(&self, standing: Standing, lease: &dyn fmt::Display) {
        self.standing.send_if_modified(|old| {
            if *old == standing {
                return false;
            }
            match &standing {
                Standing::Owner { epoch } => info!(%lease, epoch, "owned by this host"),
                Standing::Follower { holder } => info!(%lease, ?holder, "not owned by this host"),
            }
            *old = standing;
            true
        });
    }
}
