//! Ownership on a host without kernel programs: the kernel answers for the VIPs, and rules of the packet
//! filter see to it that it does so only while this host owns them. They balance too.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_common::lease::LEASES;
use tracing::warn;

use super::draining::Leavers;
use super::untranslated::Untranslated;
use super::{Balanced, Claims, FenceHook, Judged};
use crate::dataplane::driver::DriverError;
use crate::dataplane::ebpf::ids::Ids;
use crate::dataplane::ebpf::sync::SyncError;
use crate::dataplane::fence::{Fence, Term};
use crate::plan::{DataPlane, Vip};

/// The rules, and what they are about.
pub(crate) struct Ruled {
    claims: Option<Claims>,
    /// Of the leases.
    numbers: Ids<IpAddr>,
    /// Why there are no rules.
    trouble: Option<String>,
    /// Why nothing is balanced.
    unbalanced: Option<String>,
    /// See [`Judged::lifetime`].
    pub(crate) lifetime: Option<Duration>,
    leavers: Leavers,
    untranslated: Untranslated,
}

impl Ruled {
    /// Finds the packet filter. What cannot be done is said by [`Ruled::trouble`].
    pub(crate) fn open(instance: &str) -> Self {
        let (claims, trouble) = match Claims::open(instance) {
            Ok(claims) => (Some(claims), None),
            Err(error) => (None, Some(error.to_string())),
        };
        let unbalanced = trouble.clone();
        Self {
            claims,
            numbers: Ids::new(0, LEASES as u32),
            trouble,
            unbalanced,
            lifetime: None,
            leavers: Leavers::default(),
            untranslated: Untranslated::default(),
        }
    }

    /// The fence that these rules are.
    pub(crate) fn fence(&self) -> Fence {
        self.claims.clone().map_or_else(Fence::none, Fence::of_rules)
    }

    /// Where the kernel asks the rules, if they are in force.
    pub(crate) fn way(&self) -> Option<FenceHook> {
        self.claims.as_ref()?.way()
    }

    /// Why they are not.
    pub(crate) fn trouble(&self) -> Option<&str> {
        self.trouble.as_deref()
    }

    /// Why the rules do not balance.
    pub(crate) fn unbalanced(&self) -> Option<&str> {
        self.unbalanced.as_deref()
    }

    /// Silences these VIPs at these interfaces, unless they have a lease. True if that is so now.
    pub(crate) fn judge<'v>(
        &mut self,
        interfaces: BTreeMap<String, u32>,
        vips: impl Iterator<Item = &'v IpAddr>,
    ) -> Result<bool, DriverError> {
        let number = |vip: &IpAddr| {
            let number = self.numbers.get_or_take(vip, "VIPs");
            number.map(|number| (*vip, number)).map_err(SyncError::from)
        };
        let vips = vips.map(number).collect::<Result<_, _>>()?;
        let Some(claims) = &self.claims else { return Ok(false) };
        let result =
            claims.judge(Judged { interfaces, vips, lifetime: self.lifetime, tunnels: false });
        let trouble = result.err().map(|error| error.to_string());
        if let Some(trouble) = trouble.as_ref().filter(|_| self.trouble != trouble) {
            warn!("the packet filter does not end what this host owns: {trouble}");
        }
        self.trouble = trouble;
        Ok(self.trouble.is_none())
    }

    /// Ends what is not owned any more, has everything judged, and begins what is owned.
    pub(crate) fn apply(&mut self, desired: &DataPlane, fence: &Fence) -> Result<(), DriverError> {
        let known: Vec<_> = self.numbers.iter().map(|(vip, index)| (*vip, index)).collect();
        for (vip, index) in known {
            if desired.vips.get(&vip).is_none_or(|vip| vip.grant.is_none() && !is_shared(vip)) {
                fence.give_up(&vip, index)?;
            }
            if !desired.has_lease(&vip) {
                self.numbers.release(&vip);
            }
        }
        if let Some(claims) = &self.claims {
            claims.balance(Balanced::of(desired));
        }
        let interfaces = desired.uplinks.iter().map(|(name, uplink)| (name.clone(), uplink.index));
        let vips =
            desired.vips.iter().filter(|(_, vip)| !vip.host_address && (vip.held || !vip.routed));
        if self.judge(interfaces.collect(), vips.map(|(address, _)| address))? {
            for (vip, grant) in desired.leases() {
                if let (Some(grant), Some(index)) = (grant, self.numbers.get(vip)) {
                    fence.take_up(vip, index, grant.epoch)?;
                }
            }
            for (vip, _) in desired.vips.iter().filter(|(_, vip)| is_shared(vip)) {
                if let Some(index) = self.numbers.get(vip) {
                    fence.offer(vip, FOR_EVER)?;
                    fence.take_up(vip, index, FOR_EVER.epoch)?;
                }
            }
        }
        if let Some(claims) = &self.claims {
            let unbalanced = claims.settle();
            if let Some(reason) = unbalanced.as_ref().filter(|_| self.unbalanced != unbalanced) {
                warn!("nothing is balanced: {reason}");
            }
            self.unbalanced = unbalanced;
            if let Err(error) = self.untranslated.forget(desired) {
                warn!("connections that began before this host balanced stay unanswered: {error}");
            }
            // Once the rules lead nobody there any more.
            if let Err(error) = self.leavers.end(desired) {
                warn!("connections to backends that are gone go on: {error}");
            }
        }
        Ok(())
    }

    /// Restarts the rules' lifetime. The writer logs a failure.
    pub(crate) fn refresh(&self) {
        if let Some(claims) = self.claims.as_ref().filter(|_| self.lifetime.is_some()) {
            claims.settle();
        }
    }

    /// Takes the rules away.
    pub(crate) fn close(&self) {
        if let Some(Err(error)) = self.claims.as_ref().map(Claims::close) {
            warn!("rules stay behind: {error}");
        }
    }
}

/// The term of a VIP that all hosts hold: the rules balance only what has one.
const FOR_EVER: Term = Term { epoch: 0, until: u64::MAX };

/// Whether this host holds a VIP without having been elected for it.
fn is_shared(vip: &Vip) -> bool {
    vip.routed && vip.held && vip.grant.is_none()
}
