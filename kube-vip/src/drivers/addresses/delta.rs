//! Adds and removes a few addresses without dumping the kernel's address list, which may hold thousands.
//!
//! The caller guarantees that the previous plan is applied. Any unexpected result falls back to a full dump.

use kube_vip_base::CowSet;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;

use super::{Addresses, BATCH_SIZE, Report, entry};
use crate::linux::netlink::Requests;
use crate::plan::HeldAddress;

impl Addresses {
    /// Incremental [`build`](Self::build): assumes that the addresses in `from` are already configured.
    pub async fn build_from(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
    ) -> Report {
        let mut added = Vec::new();
        if self.add_new(from, to, &mut added).await.is_none() {
            let mut report = self.build(to).await;
            report.added.extend(added);
            return report;
        }

        self.foreign.retain(|address| to.contains(address));
        Report { added, foreign: self.foreign.iter().cloned().collect(), ..Report::default() }
    }

    /// Incremental [`retire`](Self::retire): assumes that `from` and `to` cover all our addresses, and that no other
    /// program has left a VIP behind.
    pub async fn retire_from(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
    ) -> Report {
        let mut removed = Vec::new();
        let mut report = match self.remove_old(from, to, &mut removed).await {
            Some(()) => Report::default(),
            None => self.retire(to).await,
        };
        report.removed.extend(removed);
        report
    }

    /// Adds the addresses that only `to` has, and appends them to `added`. `None` if a full dump must finish the job.
    async fn add_new(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
        added: &mut Vec<HeldAddress>,
    ) -> Option<()> {
        for wanted in single_batch(to.difference(from))? {
            // Whether this kernel keeps our marks is known only after an address has been read back.
            let keeps_marks = *self.added.values().next()?;
            let index = if_nametoindex(wanted.interface.as_str()).ok()?;
            let flags = NLM_F_CREATE | NLM_F_EXCL;
            self.add(&Requests::open().ok()?, wanted, index, flags).await.ok()?;
            self.added.insert((index, wanted.address), keeps_marks);
            added.push(wanted.clone());
        }
        Some(())
    }

    /// Removes the addresses that only `from` has, and appends them to `removed`. `None` if a full dump must finish the
    /// job.
    async fn remove_old(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
        removed: &mut Vec<HeldAddress>,
    ) -> Option<()> {
        for held in single_batch(from.difference(to))? {
            let index = if_nametoindex(held.interface.as_str()).ok()?;
            // An address that this process did not add may belong to another program.
            if !self.added.contains_key(&(index, held.address)) {
                return None;
            }

            let message = entry::message(index, held.address, self.tag, u32::MAX);
            let message = RouteNetlinkMessage::DelAddress(message);
            Requests::open().ok()?.change("remove an address", message, 0).await.ok()?;
            self.added.remove(&(index, held.address));
            removed.push(held.clone());
        }
        Some(())
    }
}

fn single_batch<'a>(all: impl Iterator<Item = &'a HeldAddress>) -> Option<Vec<&'a HeldAddress>> {
    let batch: Vec<_> = all.take(BATCH_SIZE + 1).collect();
    (batch.len() <= BATCH_SIZE).then_some(batch)
}
