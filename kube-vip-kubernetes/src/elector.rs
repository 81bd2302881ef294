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

    /// Lets this host answer for the VIP until the term ends, although the server has not confirmed that term. A
    /// confirmed term goes to [`Self::offer`] instead. By default, both have the same effect.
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

    /// Stops this host from answering for the VIP at `deadline`, even if [`Self::offer`] has allowed or later allows a
    /// longer time. By default this is unsupported.
    ///
    /// # Errors
    ///
    /// The kernel has not confirmed this, so the previous deadline may still apply.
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
    is_marked_eligible: bool,
    has_conflicting_settings: bool,
    participation: Participation,
    /// Other hosts are better suited to own the lease.
    defers_to_others: bool,
    /// Shutdown was requested.
    pub(crate) is_stopping: bool,
    /// At shutdown, an owner keeps the lease for this long instead of releasing it.
    pub(crate) restart_time: Option<Duration>,
}

impl Control {
    const INITIAL: Self = Self {
        is_marked_eligible: true,
        has_conflicting_settings: false,
        participation: Participation::Takes,
        defers_to_others: false,
        is_stopping: false,
        restart_time: None,
    };

    /// Whether this host may hold the lease. `Leaves` means that it was told not to compete.
    pub(crate) fn is_eligible(self) -> bool {
        self.is_marked_eligible
            && !self.has_conflicting_settings
            && !self.is_stopping
            && self.participation != Participation::Leaves
    }

    /// Whether this host waits before it acquires a free lease, so that other hosts can get it first.
    pub(crate) fn waits(self) -> bool {
        self.participation == Participation::Waits || self.defers_to_others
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
    pub fn set_eligible(&self, is_marked_eligible: bool) {
        self.change(|control| control.is_marked_eligible = is_marked_eligible);
    }

    /// Sets how this host competes. [`Participation::Leaves`] releases the lease.
    pub fn set_part(&self, participation: Participation) {
        self.change(|control| control.participation = participation);
    }

    /// Sets whether this host is only a fallback. If so, it waits before it acquires a free lease, so that a
    /// better-suited host can get it first.
    pub fn set_reserve(&self, defers_to_others: bool) {
        self.change(|control| control.defers_to_others = defers_to_others);
    }

    /// Bars this host because its `svc_leases` conflicts with another's. A barred host releases the lease.
    pub fn set_barred(&self, has_conflicting_settings: bool) {
        self.change(|control| control.has_conflicting_settings = has_conflicting_settings);
    }

    /// Modifies the election task's inputs, and wakes the task if that has changed them.
    fn change(&self, change: impl FnOnce(&mut Control)) {
        self.control.send_if_modified(|control| {
            let before = *control;
            change(control);
            *control != before
        });
    }

    /// Stops the task without releasing the lease, so that the VIP stays on this host while the agent restarts. The
    /// lease is shortened to `time`, in case the agent does not come back. If that fails, the lease is released.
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
