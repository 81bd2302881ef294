//! Adds and removes a few addresses without dumping the kernel's address list, which may hold thousands.
//!
//! The caller guarantees that the previous plan is applied. Any unexpected result falls back to a full dump.

use kube_vip_base::CowSet;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;

use super::entry::{self, INFINITE_LIFETIME};
use super::{Addresses, BATCH_SIZE, NO_FLAGS, OwnAddress, Report};
use crate::linux::netlink::Requests;
use crate::plan::HeldAddress;

impl Addresses {
    /// Adds the addresses that are in `to` but not in `from`, which is assumed to be configured already.
    ///
    /// Unlike [`build`](Self::build), which adds all missing addresses, this normally avoids listing all of the
    /// kernel's addresses.
    pub(crate) async fn build_from(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
    ) -> Report {
        let mut added = Vec::new();
        // `add_new` gives up with `None` if there are many addresses, or anything unexpected happens.
        let is_complete = self.add_new(from, to, &mut added).await.is_some();
        if !is_complete {
            // Fall back to comparing with a full dump of the kernel's addresses.
            let mut report = self.build(to).await;
            report.added.extend(added);
            return report;
        }

        // An address is foreign if another program had configured it. Report those that are still desired.
        self.foreign.retain(|address| to.contains(address));
        Report { added, foreign: self.foreign.iter().cloned().collect(), ..Report::default() }
    }

    /// Removes the addresses that are in `from` but not in `to`.
    ///
    /// Unlike [`retire`](Self::retire), this lists all of the kernel's addresses only as a fallback: if there are many
    /// to remove, one was not added by this process, or a removal fails. So it assumes that the two sets cover all our
    /// addresses, and that no other program has left a VIP behind.
    pub(crate) async fn retire_from(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
    ) -> Report {
        let mut removed = Vec::new();
        // `remove_old` appends each address that it removes to `removed`, and returns `None` if it has to give up.
        let is_complete = self.remove_old(from, to, &mut removed).await.is_some();

        let mut report = if is_complete { Report::default() } else { self.retire(to).await };
        report.removed.extend(removed);
        report
    }

    /// Adds the addresses that only `to` has, and appends them to `added`.
    ///
    /// Returns `None` if there are too many, or anything unexpected happens. The caller must then finish the job by
    /// comparing `to` with a dump of all the kernel's addresses.
    async fn add_new(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
        added: &mut Vec<HeldAddress>,
    ) -> Option<()> {
        for wanted in collect_if_few(to.difference(from))? {
            // Our addresses are marked with a metric and a protocol number, which old kernels discard. Assume that the
            // kernel treats this address like an earlier one. For the first address, only a dump can tell.
            let earlier_address = self.own_addresses.values().next()?;
            let kernel_kept_marks = earlier_address.kernel_kept_marks;

            let index = if_nametoindex(wanted.interface.as_str()).ok()?;
            let requests = Requests::open().ok()?;
            self.add(&requests, wanted, index, NLM_F_CREATE | NLM_F_EXCL).await.ok()?;

            self.own_addresses.insert((index, wanted.address), OwnAddress { kernel_kept_marks });
            added.push(wanted.clone());
        }
        Some(())
    }

    /// Removes the addresses that only `from` has, and appends them to `removed`.
    ///
    /// Returns `None` if there are too many, or anything unexpected happens. The caller must then finish the job by
    /// comparing `to` with a dump of all the kernel's addresses.
    async fn remove_old(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
        removed: &mut Vec<HeldAddress>,
    ) -> Option<()> {
        for held in collect_if_few(from.difference(to))? {
            let index = if_nametoindex(held.interface.as_str()).ok()?;
            // An address that this process did not add may belong to another program.
            if !self.own_addresses.contains_key(&(index, held.address)) {
                return None;
            }

            let message = entry::message(index, held.address, self.tag, INFINITE_LIFETIME);
            let message = RouteNetlinkMessage::DelAddress(message);
            Requests::open().ok()?.change("remove an address", message, NO_FLAGS).await.ok()?;

            self.own_addresses.remove(&(index, held.address));
            removed.push(held.clone());
        }
        Some(())
    }
}

/// Collects the addresses if they fit into one batch of netlink requests.
fn collect_if_few<'a>(all: impl Iterator<Item = &'a HeldAddress>) -> Option<Vec<&'a HeldAddress>> {
    let batch: Vec<_> = all.take(BATCH_SIZE + 1).collect();
    (batch.len() <= BATCH_SIZE).then_some(batch)
}
