//! The interface shared by Lease and etcd elections: the elector handle and the fence.

use std::fmt;
use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::{error, info};

use crate::lease::{Standing, Term};

/// Stops a host from answering for a VIP after its term has expired.
pub trait Fence: Send + Sync + 'static {
    /// Time since the host's boot, by the clock that a term's end is compared with.
    fn now(&self) -> Duration;

    /// Lets this host answer for the VIP until the term ends.
    ///
    /// # Errors
    ///
    /// The kernel was not updated, so the earlier deadline still applies.
    fn offer(&self, term: Term) -> io::Result<()>;

    /// Like [`Self::offer`], for a term that the Lease's record does not back.
    ///
    /// # Errors
    ///
    /// The kernel was not updated, so the earlier deadline still applies.
    fn keep(&self, term: Term) -> io::Result<()> {
        self.offer(term)
    }

    /// Stops this host from answering for the VIP.
    ///
    /// # Errors
    ///
    /// The kernel was not updated, so the last term runs until it expires.
    fn withdraw(&self) -> io::Result<()>;

    /// Ends the current term and all later ones by `deadline`, whatever was offered.
    ///
    /// # Errors
    ///
    /// The kernel has not confirmed this, so the earlier deadline may still apply.
    fn end_by(&self, _deadline: Duration) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// A handle to this host's election task, which campaigns again after losing. Dropping it does not release the lease:
/// the last term runs until it expires, as after a crash.
#[derive(Debug)]
pub struct Elector {
    control: watch::Sender<Control>,
    standing: watch::Receiver<Standing>,
    task: JoinHandle<()>,
}

/// How a host competes for a lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Participation {
    /// Acquires the lease as soon as it is free.
    #[default]
    Takes,
    /// Gives other hosts a head start.
    Waits,
    /// Releases the lease and does not compete.
    Leaves,
}

/// The inputs that an [`Elector`] sends to its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Control {
    is_fit: bool,
    barred: bool,
    participation: Participation,
    /// Other hosts are better suited to own the lease.
    reserve: bool,
    /// Shutdown was requested.
    pub(crate) is_stopping: bool,
    /// At shutdown, an owner keeps the lease for this long instead of releasing it.
    pub(crate) restart_time: Option<Duration>,
}

impl Control {
    const INITIAL: Self = Self {
        is_fit: true,
        barred: false,
        participation: Participation::Takes,
        reserve: false,
        is_stopping: false,
        restart_time: None,
    };

    /// Whether this host may hold the lease.
    pub(crate) fn is_eligible(self) -> bool {
        self.is_fit
            && !self.barred
            && !self.is_stopping
            && self.participation != Participation::Leaves
    }

    /// Whether other hosts get a head start.
    pub(crate) fn waits(self) -> bool {
        self.participation == Participation::Waits || self.reserve
    }
}

impl Elector {
    /// Spawns the future that `make_task` returns as the election task. It gets a channel with this handle's inputs,
    /// and must exit when that closes. It publishes this host's role through the [`ElectionState`].
    pub(crate) fn start<T>(
        make_task: impl FnOnce(watch::Receiver<Control>, ElectionState) -> T,
    ) -> Self
    where
        T: Future<Output = ()> + Send + 'static,
    {
        let (control, control_receiver) = watch::channel(Control::INITIAL);
        let (standing_sender, standing) = watch::channel(Standing::Follower { holder: None });

        let state = ElectionState { standing: standing_sender };
        let task = tokio::spawn(make_task(control_receiver, state));
        Self { control, standing, task }
    }

    /// Subscribes to this host's election state.
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.standing.clone()
    }

    /// An ineligible host releases the lease and stops competing.
    pub fn set_eligible(&self, is_fit: bool) {
        self.change(|control| control.is_fit = is_fit);
    }

    /// Sets how this host competes. [`Participation::Leaves`] releases the lease.
    pub fn set_part(&self, participation: Participation) {
        self.change(|control| control.participation = participation);
    }

    /// A reserve host gives better-suited hosts a head start.
    pub fn set_reserve(&self, reserve: bool) {
        self.change(|control| control.reserve = reserve);
    }

    /// Bars this host because its `svc_leases` conflicts with another's. A barred host releases the lease.
    pub fn set_barred(&self, barred: bool) {
        self.change(|control| control.barred = barred);
    }

    /// Modifies the election task's inputs, and wakes the task if that has changed them.
    fn change(&self, change: impl FnOnce(&mut Control)) {
        self.control.send_if_modified(|control| {
            let before = *control;
            change(control);
            *control != before
        });
    }

    /// Stops the task, but keeps the lease for `time`, so that a restart moves nothing. If the term cannot be
    /// shortened to that time, the lease is released.
    pub async fn stop_for_restart(self, time: Duration) {
        self.change(|control| control.restart_time = Some(time));
        self.stop().await;
    }

    /// Releases the lease if the server is reachable, and stops the task.
    pub async fn stop(self) {
        self.change(|control| control.is_stopping = true);
        // The task ends by itself within the renew deadline.
        if let Err(error) = self.task.await {
            error!(%error, "election task failed");
        }
    }
}

/// Publishes this host's election state.
#[derive(Debug)]
pub(crate) struct ElectionState {
    standing: watch::Sender<Standing>,
}

impl ElectionState {
    /// Publishes and logs the state if it has changed.
    pub(crate) fn publish(&self, state: Standing, lease: &dyn fmt::Display) {
        self.standing.send_if_modified(|old| {
            if *old == state {
                return false;
            }

            match &state {
                Standing::Owner { epoch } => info!(%lease, epoch, "owned by this host"),
                Standing::Follower { holder } => {
                    info!(%lease, holder = holder.as_deref(), "not owned by this host");
                }
            }
            *old = state;
            true
        });
    }
}
