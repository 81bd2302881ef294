//! Forwards one Lease's ownership deadlines: to the fence for control-plane VIPs, and to the registry for Service
//! VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kube_vip_base::CowSet;
use kube_vip_kubernetes::lease::{Observer, Snapshot, Term};
use tokio::sync::watch;
use tracing::error;

use super::group::AgentGroup;
use super::registry::{LeaseHandle, kernel_term};
use super::verified::Verified;
use crate::drivers::dataplane::Fence;
use crate::linux::boot_time;

pub(super) struct Writer {
    fence: Fence,
    held: Mutex<Held>,
    /// After each acquisition, the VIPs stay disabled until no node with a different `svc_leases` is an owner.
    guarded: bool,
    verified: Option<Verified>,
    /// Reads the agents that are listed on the main Lease.
    group: Option<AgentGroup>,
    pub(super) tenure: watch::Sender<Tenure>,
}

#[derive(Default)]
struct Held {
    vips: CowSet<IpAddr>,
    registry: Option<LeaseHandle>,
    /// The current ownership term, with the UID of its Lease object.
    term: Option<(Term, String)>,
    /// The Lease's record does not back the term.
    is_kept: bool,
    last_uid: String,
}

/// An uninterrupted period in which this host holds the Lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tenure {
    pub(super) number: u64,
    pub(super) begun: bool,
    /// The kernel may answer for the Lease's VIPs.
    pub(super) open: bool,
}

impl Writer {
    /// Creates a writer without VIPs. If it is `guarded`, the VIPs stay disabled after each acquisition of the Lease
    /// until [`Self::open`] is called.
    pub(super) fn new(
        fence: Fence,
        guarded: bool,
        registry: Option<LeaseHandle>,
        verified: Option<Verified>,
        group: Option<AgentGroup>,
    ) -> Self {
        let tenure = watch::Sender::new(Tenure { number: 0, begun: false, open: !guarded });
        let held = Mutex::new(Held { registry, ..Held::default() });
        Self { fence, held, guarded, verified, group, tenure }
    }

    pub(super) fn vips(&self) -> CowSet<IpAddr> {
        self.lock().vips.clone()
    }

    /// Replaces the Lease's VIPs. The kernel stops answering for removed ones at once, and starts for added ones if
    /// this host is the owner.
    pub(super) fn set_vips(&self, vips: CowSet<IpAddr>) -> io::Result<()> {
        let mut held = self.lock();
        let old = std::mem::replace(&mut held.vips, vips);
        self.withdraw_all(old.difference(&held.vips))?;

        let Some((term, _)) = self.open_term(&held) else { return Ok(()) };
        self.offer_all(held.vips.difference(&old), *term)
    }

    /// Detaches this writer from the address registry, so that an election that is still stopping cannot affect the
    /// next one for the same Lease.
    pub(super) fn disconnect(&self) {
        if let Some(registry) = self.lock().registry.take() {
            registry.forget();
        }
    }

    /// Lets the kernel answer for the VIPs, after a check has found that safe. `number` identifies the tenure, an
    /// uninterrupted period of holding the Lease, for which the check was made. Does nothing if that has ended.
    pub(super) fn open(&self, number: u64) {
        let held = self.lock();
        let opened = self.tenure.send_if_modified(|tenure| {
            let is_current = tenure.begun && tenure.number == number;
            tenure.open |= is_current;
            is_current
        });

        if opened && let Err(error) = self.publish_term(&held) {
            error!(%error, "failed to enable the VIPs of a Lease");
        }
    }

    /// Lets the kernel answer for each of `vips` until the end of `term`. Tries all of them, and returns the first
    /// error.
    fn offer_all<'a>(&self, vips: impl Iterator<Item = &'a IpAddr>, term: Term) -> io::Result<()> {
        let mut result = Ok(());
        for vip in vips {
            let offered = self.fence.offer(vip, kernel_term(term));
            result = result.and(offered);
        }
        result.map_err(io::Error::other)
    }

    fn withdraw_all<'a>(&self, vips: impl Iterator<Item = &'a IpAddr>) -> io::Result<()> {
        let vips: Vec<IpAddr> = vips.copied().collect();
        self.fence.withdraw_all(&vips).map_err(io::Error::other)
    }

    fn open_term<'a>(&self, held: &'a Held) -> Option<&'a (Term, String)> {
        let term = held.term.as_ref()?;
        if self.tenure.borrow().open { Some(term) } else { None }
    }

    /// Passes the current ownership deadline to the kernel and to the address registry, if the VIPs are enabled.
    fn publish_term(&self, held: &Held) -> io::Result<()> {
        let Some((term, uid)) = self.open_term(held) else { return Ok(()) };

        let result = self.offer_all(held.vips.iter(), *term);
        match &held.registry {
            Some(registry) if held.is_kept => registry.keep(uid, *term),
            Some(registry) => registry.offer(uid, *term),
            None => {}
        }
        result
    }

    /// Records that this host owns the Lease until the end of `term`, and passes that on to the kernel. `is_kept` means
    /// that the agents have agreed on it without the API server.
    fn accept(&self, term: Term, is_kept: bool) -> io::Result<()> {
        let mut held = self.lock();
        let continues_tenure = held.term.as_ref().is_some_and(|(last, _)| last.until > now());
        held.term = Some((term, held.last_uid.clone()));
        held.is_kept = is_kept;

        // After a gap in ownership, a shard's VIPs stay disabled until the number of shards has been checked again.
        if self.guarded && !continues_tenure {
            self.tenure.send_modify(|tenure| {
                *tenure = Tenure { number: tenure.number + 1, begun: true, open: false };
            });
        }
        if is_kept {
            self.open_without_api(&held);
        }

        self.publish_term(&held)
    }

    /// Enables the VIPs without the `svc_leases` check, which needs the API server. The registry still gives each
    /// address to one Lease only.
    fn open_without_api(&self, held: &Held) {
        self.tenure.send_if_modified(|tenure| {
            let was_open = std::mem::replace(&mut tenure.open, true);
            !was_open
        });

        let has_seen_lease = !held.last_uid.is_empty();
        if !has_seen_lease && let Some(verified) = &self.verified {
            // The Lease's list of VIPs that have passed conflict detection cannot be read. An earlier agent on this
            // host has seen an owner, so all count as passed.
            verified.mark(|_| true);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl kube_vip_kubernetes::Fence for Writer {
    fn now(&self) -> Duration {
        now()
    }

    fn offer(&self, term: Term) -> io::Result<()> {
        self.accept(term, false)
    }

    fn keep(&self, term: Term) -> io::Result<()> {
        self.accept(term, true)
    }

    /// Ends this host's ownership of all of the Lease's addresses: the Services' through the registry, and the control
    /// plane's directly in the kernel.
    fn withdraw(&self) -> io::Result<()> {
        let mut held = self.lock();
        held.term = None;
        if self.guarded {
            self.tenure.send_modify(|tenure| {
                tenure.begun = false;
                tenure.open = false;
            });
        }

        let services = match &held.registry {
            Some(registry) => registry.withdraw(),
            None => Ok(()),
        };
        let control_plane = self.withdraw_all(held.vips.iter());
        control_plane.and(services)
    }

    fn end_by(&self, deadline: Duration) -> io::Result<()> {
        self.fence.end_by(u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl Observer for Writer {
    /// Passes a new version of the Lease to the address registry, and to the record of which VIPs have passed conflict
    /// detection.
    fn observe(&self, lease: &Snapshot) {
        let mut held = self.lock();
        held.last_uid.clone_from(&lease.uid);
        if let Some(registry) = &held.registry {
            registry.observe(lease);
        }
        if let Some(verified) = &self.verified {
            verified.observe(lease);
        }
    }

    fn observe_annotations(&self, annotations: &BTreeMap<String, String>) {
        if let Some(group) = &self.group {
            group.observe(annotations);
        }
    }

    fn verified(&self) -> Option<BTreeSet<IpAddr>> {
        self.verified.as_ref()?.addresses()
    }
}

fn now() -> Duration {
    Duration::from_nanos(boot_time())
}
