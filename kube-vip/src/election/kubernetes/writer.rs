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

pub(super) struct OwnershipWriter {
    fence: Fence,
    state: Mutex<State>,
    /// After each acquisition, the VIPs stay disabled until no node with a different `svc_leases` is an owner.
    needs_shard_check: bool,
    verified: Option<Verified>,
    /// Reads the agents that are listed on the main Lease.
    group: Option<AgentGroup>,
    pub(super) tenure: watch::Sender<Tenure>,
}

#[derive(Default)]
struct State {
    vips: CowSet<IpAddr>,
    registry: Option<LeaseHandle>,
    /// The current ownership term, with the UID of its Lease object.
    term: Option<(Term, String)>,
    term_source: TermSource,
    /// The UID of the last Lease object that was seen; empty if none was.
    last_uid: String,
}

/// What an ownership term is based on.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum TermSource {
    /// The record in the API server or in etcd.
    #[default]
    Record,
    /// An agreement among the agents, without the API server.
    Agents,
}

/// An uninterrupted period in which this host holds the Lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tenure {
    pub(super) number: u64,
    /// The tenure has begun and has not been withdrawn, but its term may have expired. Tracked only for a guarded
    /// writer.
    pub(super) is_active: bool,
    /// The kernel may answer for the Lease's VIPs.
    pub(super) are_vips_enabled: bool,
}

impl OwnershipWriter {
    /// Creates the writer that passes one Lease's ownership to the kernel (`fence`) and to the address `registry`. It
    /// has no VIPs yet.
    ///
    /// With `needs_shard_check`, the VIPs stay disabled after each acquisition until [`Self::enable_vips`] is called.
    /// `verified` records which VIPs have passed conflict detection, and `group` learns the agents that the Lease
    /// lists.
    pub(super) fn new(
        fence: Fence,
        needs_shard_check: bool,
        registry: Option<LeaseHandle>,
        verified: Option<Verified>,
        group: Option<AgentGroup>,
    ) -> Self {
        let tenure = watch::Sender::new(Tenure {
            number: 0,
            is_active: false,
            are_vips_enabled: !needs_shard_check,
        });
        let state = Mutex::new(State { registry, ..State::default() });
        Self { fence, state, needs_shard_check, verified, group, tenure }
    }

    pub(super) fn vips(&self) -> CowSet<IpAddr> {
        self.lock().vips.clone()
    }

    /// Replaces the Lease's VIPs. The kernel stops answering for removed ones at once, and starts for added ones if
    /// this host is the owner.
    pub(super) fn set_vips(&self, vips: CowSet<IpAddr>) -> io::Result<()> {
        let mut state = self.lock();
        let old = std::mem::replace(&mut state.vips, vips);
        self.withdraw_all(old.difference(&state.vips))?;

        let Some((term, _uid)) = self.enabled_term(&state) else { return Ok(()) };
        self.offer_to_kernel(state.vips.difference(&old), *term)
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
    pub(super) fn enable_vips(&self, number: u64) {
        let state = self.lock();
        let is_enabled = self.tenure.send_if_modified(|tenure| {
            let is_current = tenure.is_active && tenure.number == number;
            tenure.are_vips_enabled |= is_current;
            is_current
        });

        if is_enabled && let Err(error) = self.publish_term(&state) {
            error!(%error, "failed to enable the VIPs of a Lease");
        }
    }

    /// Lets the kernel answer for each of `vips` until the end of `term`. Tries all of them, and returns the first
    /// error.
    fn offer_to_kernel<'a>(
        &self,
        vips: impl Iterator<Item = &'a IpAddr>,
        term: Term,
    ) -> io::Result<()> {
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

    /// The current ownership term and the UID of its Lease object; `None` if there is none, or the VIPs are disabled.
    fn enabled_term<'a>(&self, state: &'a State) -> Option<&'a (Term, String)> {
        let term = state.term.as_ref()?;
        if self.tenure.borrow().are_vips_enabled { Some(term) } else { None }
    }

    /// Passes the current ownership deadline to the kernel and to the address registry, if the VIPs are enabled.
    fn publish_term(&self, state: &State) -> io::Result<()> {
        let Some((term, uid)) = self.enabled_term(state) else { return Ok(()) };

        let result = self.offer_to_kernel(state.vips.iter(), *term);
        match &state.registry {
            Some(registry) if state.term_source == TermSource::Agents => {
                registry.offer_without_api(uid, *term);
            }
            Some(registry) => registry.offer(uid, *term),
            None => {}
        }
        result
    }

    /// Records that this host owns the Lease until the end of `term`, and passes that on to the kernel and the address
    /// registry if the VIPs are enabled.
    fn accept_term(&self, term: Term, source: TermSource) -> io::Result<()> {
        let mut state = self.lock();
        let is_renewal = state.term.as_ref().is_some_and(|(last, _uid)| last.until > now());
        state.term = Some((term, state.last_uid.clone()));
        state.term_source = source;

        // A gap in ownership starts a new tenure, that is, a new run of terms. Its VIPs stay disabled until a check has
        // found no node with a different number of shards.
        if self.needs_shard_check && !is_renewal {
            self.tenure.send_modify(|tenure| {
                *tenure =
                    Tenure { number: tenure.number + 1, is_active: true, are_vips_enabled: false };
            });
        }
        // That check needs the API server, so it is skipped for a term that the agents have agreed on without it.
        if source == TermSource::Agents {
            self.enable_vips_without_api(&state);
        }

        self.publish_term(&state)
    }

    /// Lets the kernel answer for the VIPs while the API server is down.
    ///
    /// An owner may normally have to check first that no node spreads the addresses over a different number of Leases
    /// (`svc_leases`). That check needs the API server, and is skipped. The address registry still gives each address
    /// to one Lease only.
    fn enable_vips_without_api(&self, state: &State) {
        self.tenure.send_if_modified(|tenure| {
            let were_enabled = std::mem::replace(&mut tenure.are_vips_enabled, true);
            !were_enabled
        });

        let has_seen_lease = !state.last_uid.is_empty();
        if !has_seen_lease && let Some(verified) = &self.verified {
            // The Lease lists the VIPs that have passed conflict detection, but this agent has never read it. It can
            // then own the Lease only if it had an owner before, according to a peer's claim or to an earlier agent on
            // this host. So mark all VIPs as having passed.
            verified.mark(|_| true);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl kube_vip_kubernetes::Fence for OwnershipWriter {
    fn now(&self) -> Duration {
        now()
    }

    fn offer(&self, term: Term) -> io::Result<()> {
        self.accept_term(term, TermSource::Record)
    }

    fn keep(&self, term: Term) -> io::Result<()> {
        self.accept_term(term, TermSource::Agents)
    }

    /// Ends this host's ownership of all of the Lease's addresses. Those of Services end through the address registry,
    /// which has granted them, and the control plane's end directly in the kernel.
    fn withdraw(&self) -> io::Result<()> {
        let mut state = self.lock();
        state.term = None;
        // End the period of holding the Lease, so that the next one is checked for conflicting shards again.
        if self.needs_shard_check {
            self.tenure.send_modify(|tenure| {
                tenure.is_active = false;
                tenure.are_vips_enabled = false;
            });
        }

        let services = match &state.registry {
            Some(registry) => registry.withdraw(),
            None => Ok(()),
        };
        let control_plane = self.withdraw_all(state.vips.iter());
        control_plane.and(services)
    }

    fn end_by(&self, deadline: Duration) -> io::Result<()> {
        self.fence.end_by(u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl Observer for OwnershipWriter {
    /// Passes a new version of the Lease to the address registry, and to the record of which VIPs have passed conflict
    /// detection.
    fn observe(&self, lease: &Snapshot) {
        let mut state = self.lock();
        state.last_uid.clone_from(&lease.uid);
        if let Some(registry) = &state.registry {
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
