//! A rule that remembers handovers instead of recording them: a node that takes an address under
//! a new Lease must first have held the old one. It is the simulation's positive control.
//!
//! Its special case for Services created within one second is omitted, because simulated Services have a strict order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use kube_vip_kubernetes::Participation;
use kube_vip_kubernetes::lease::LeaseName;

use crate::agent::TIMING;
use crate::config::Vips;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    None,
    This,
    Other,
}

#[derive(Clone, Copy)]
enum State {
    /// The address follows the old Lease until the new one has a holder.
    Following,
    /// Another node may answer under the old Lease.
    Waiting(Duration),
    /// The Service is gone, and another node may still answer.
    Vacant(Duration),
    /// The Service is gone, and this node was the owner.
    Ours(Duration),
}

/// The old Lease of each address in a handover.
#[derive(Default)]
pub(crate) struct Successions(BTreeMap<IpAddr, (LeaseName, State)>);

impl Successions {
    pub(crate) fn configure(
        &mut self,
        before: &Vips,
        vips: &Vips,
        holder: impl Fn(&LeaseName) -> Holder,
        now: Duration,
    ) {
        let until = now + 2 * TIMING.lease;
        for address in before.keys().chain(vips.keys()).collect::<BTreeSet<_>>() {
            let [old, new] = [before, vips].map(|vips| vips.get(address).map(|vip| &vip.lease));
            if old == new {
                continue;
            }
            let known = self.0.remove(address).or_else(|| Some((old?.clone(), State::Following)));
            let Some((old, state)) = known.filter(|(old, _)| Some(old) != new) else { continue };
            let state = match (state, new.is_some(), holder(&old)) {
                (State::Following, false, _) if old.namespace == "kube-system" => continue,
                (State::Following, true, Holder::Other) | (State::Vacant(_), true, _) => {
                    State::Waiting(until)
                }
                (State::Following, false, Holder::This) => State::Ours(until),
                (State::Following | State::Waiting(_), false, _) => State::Vacant(until),
                _ => state,
            };
            self.0.insert(*address, (old, state));
        }
    }

    pub(crate) fn settle(
        &mut self,
        vips: &Vips,
        holder: impl Fn(&LeaseName) -> Holder,
        now: Duration,
    ) {
        self.0.retain(|address, (old, state)| {
            let (old, new) =
                (holder(old), vips.get(address).map_or(Holder::None, |it| holder(&it.lease)));
            if matches!(state, State::Following) && old == Holder::Other {
                *state = State::Waiting(now + 2 * TIMING.lease);
            }
            let is_done = new == Holder::Other || (old, new) == (Holder::This, Holder::This);
            match *state {
                State::Vacant(until) => now < until,
                State::Ours(until) => now < until && new == Holder::None,
                State::Waiting(until) => now < until && !is_done,
                State::Following => !is_done,
            }
        });
    }

    /// The Lease under which this node may answer.
    pub(crate) fn lease_of<'a>(
        &'a self,
        address: &IpAddr,
        assigned: &'a LeaseName,
    ) -> Option<&'a LeaseName> {
        match self.0.get(address) {
            None | Some((_, State::Ours(_))) => Some(assigned),
            Some((old, State::Following)) => Some(old),
            Some(_) => None,
        }
    }

    /// The Leases to compete for.
    pub(crate) fn parts(
        &self,
        vips: &Vips,
        holder: impl Fn(&LeaseName) -> Holder,
    ) -> BTreeMap<LeaseName, Participation> {
        let mut parts: BTreeMap<_, _> =
            vips.values().map(|vip| (vip.lease.clone(), Participation::Takes)).collect();
        for (address, (old, state)) in
            self.0.iter().filter(|(_, it)| !matches!(it.1, State::Ours(_)))
        {
            let (new, follows) =
                (vips.get(address).map(|vip| &vip.lease), matches!(state, State::Following));
            let takes_old = follows || new.is_some_and(|new| holder(new) == Holder::This);
            parts.entry(old.clone()).or_insert(if takes_old {
                Participation::Takes
            } else {
                Participation::Leaves
            });
            if !(follows && holder(old) == Holder::This) {
                parts.extend(new.map(|new| (new.clone(), Participation::Waits)));
            }
        }
        parts
    }
}
