//! Forwards one Lease's ownership deadlines: to the fence for control-plane VIPs, and to the registry for Service
//! VIPs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_base::CowSet;
use kube_vip_kubernetes::lease::{Observer, Snapshot, Term};
use parking_lot::Mutex;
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
    last_lease_uid: String,
}

/// What an ownership term is based on.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum TermSource {
    /// The record in the API server or in etcd.
    #[default]
    Record,
    /// An agreement among the agents, without the API server.
    AgentsWithoutApi,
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
        self.state.lock().vips.clone()
    }

    /// Replaces the Lease's VIPs. The kernel at once stops answering ARP and NDP for the removed ones. It starts for
    /// the added ones if this host has an active term, that is, owns the Lease.
    pub(super) fn set_vips(&self, vips: CowSet<IpAddr>) -> io::Result<()> {
        let mut state = self.state.lock();
        let old = std::mem::replace(&mut state.vips, vips);
        self.disable_in_kernel(old.difference(&state.vips))?;

        let Some((term, _lease_uid)) = self.active_term(&state) else { return Ok(()) };
        self.enable_in_kernel(state.vips.difference(&old), *term)
    }

    /// Detaches this writer from the address registry, so that an election that is still stopping cannot affect the
    /// next one for the same Lease.
    pub(super) fn disconnect(&self) {
        if let Some(registry) = self.state.lock().registry.take() {
            registry.forget();
        }
    }

    /// Lets the kernel answer for the VIPs, after a check has found that safe. `number` identifies the tenure, an
    /// uninterrupted period of holding the Lease, for which the check was made. Does nothing if that has ended.
    pub(super) fn enable_vips(&self, number: u64) {
        let state = self.state.lock();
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
    fn enable_in_kernel<'a>(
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

    fn disable_in_kernel<'a>(&self, vips: impl Iterator<Item = &'a IpAddr>) -> io::Result<()> {
        let vips: Vec<IpAddr> = vips.copied().collect();
        self.fence.withdraw_all(&vips).map_err(io::Error::other)
    }

    /// The current ownership term and the UID of its Lease object; `None` if there is none, or the VIPs are disabled.
    fn active_term<'a>(&self, state: &'a State) -> Option<&'a (Term, String)> {
        let term = state.term.as_ref()?;
        if self.tenure.borrow().are_vips_enabled { Some(term) } else { None }
    }

    /// Passes the current ownership deadline to the kernel and to the address registry, if the VIPs are enabled.
    fn publish_term(&self, state: &State) -> io::Result<()> {
        let Some((term, lease_uid)) = self.active_term(state) else { return Ok(()) };

        let result = self.enable_in_kernel(state.vips.iter(), *term);
        match &state.registry {
            Some(registry) if state.term_source == TermSource::AgentsWithoutApi => {
                registry.record_term_without_api(lease_uid, *term);
            }
            Some(registry) => registry.record_term(lease_uid, *term),
            None => {}
        }
        result
    }

    /// Records that this host owns the Lease until the end of `term`, and passes that on to the kernel and the address
    /// registry if the VIPs are enabled.
    fn accept_term(&self, term: Term, source: TermSource) -> io::Result<()> {
        let mut state = self.state.lock();
        let is_renewal = state.term.as_ref().is_some_and(|(last, _uid)| last.until > now());
        state.term = Some((term, state.last_lease_uid.clone()));
        state.term_source = source;

        // After a gap in ownership, a new uninterrupted period (tenure) begins. A node with a different number of
        // shards could own the same addresses, so the VIPs stay disabled until a check has found none.
        if self.needs_shard_check && !is_renewal {
            self.tenure.send_modify(|tenure| {
                *tenure =
                    Tenure { number: tenure.number + 1, is_active: true, are_vips_enabled: false };
            });
        }
        // That check needs the API server, so it is skipped for a term that the agents have agreed on without it.
        if source == TermSource::AgentsWithoutApi {
            self.enable_vips_without_api(&state);
        }

        self.publish_term(&state)
    }

    /// Lets the kernel answer for the VIPs while the API server is down.
    ///
    /// This skips the usual check that all nodes agree on `svc_leases`, because that check needs the API server. The
    /// address registry still gives each address to one Lease only.
    fn enable_vips_without_api(&self, state: &State) {
        self.tenure.send_if_modified(|tenure| {
            let were_enabled = std::mem::replace(&mut tenure.are_vips_enabled, true);
            !were_enabled
        });

        let has_seen_lease = !state.last_lease_uid.is_empty();
        if !has_seen_lease && let Some(verified) = &self.verified {
            // This agent has never read the Lease, which lists the VIPs that have passed conflict detection. In that
            // state, the agent can win only a Lease that has had an owner, according to a peer's claim or to an earlier
            // agent on this host. The VIPs were thus in use already, and count as having passed.
            verified.mark_passed(|_| true);
        }
    }
}

impl kube_vip_kubernetes::Fence for OwnershipWriter {
    fn now(&self) -> Duration {
        now()
    }

    /// Lets this host answer for the VIPs until the end of `term`, which the record in the API server or in etcd backs.
    fn offer(&self, term: Term) -> io::Result<()> {
        self.accept_term(term, TermSource::Record)
    }

    /// Lets this host answer for the VIPs until the end of `term`, which the agents have agreed on without the API
    /// server.
    fn keep(&self, term: Term) -> io::Result<()> {
        self.accept_term(term, TermSource::AgentsWithoutApi)
    }

    /// Ends this host's ownership of all of the Lease's addresses. Service addresses are withdrawn through the address
    /// registry, which has granted them. Control-plane addresses are withdrawn directly in the kernel.
    fn withdraw(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.term = None;
        // End the period of holding the Lease. The next one must again check that all nodes agree on `svc_leases`.
        if self.needs_shard_check {
            self.tenure.send_modify(|tenure| {
                tenure.is_active = false;
                tenure.are_vips_enabled = false;
            });
        }

        let services_result = match &state.registry {
            Some(registry) => registry.withdraw(),
            None => Ok(()),
        };
        let control_plane_result = self.disable_in_kernel(state.vips.iter());
        control_plane_result.and(services_result)
    }

    fn end_by(&self, deadline: Duration) -> io::Result<()> {
        self.fence.end_by(u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX))
    }
}

impl Observer for OwnershipWriter {
    /// Passes a new version of the Lease to the address registry, and to the record of which VIPs have passed conflict
    /// detection.
    fn observe(&self, lease: &Snapshot) {
        let mut state = self.state.lock();
        state.last_lease_uid.clone_from(&lease.uid);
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

    /// The VIPs that have passed conflict detection, to be listed on the Lease. `None` if this is not the main Lease,
    /// or if it has no control-plane addresses.
    fn verified(&self) -> Option<BTreeSet<IpAddr>> {
        self.verified.as_ref()?.addresses()
    }
}

fn now() -> Duration {
    Duration::from_nanos(boot_time())
}
