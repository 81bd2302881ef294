//! A few addresses more or fewer, without the kernel's list of thousands.
//!
//! The caller knows that the last plan is in force. Whatever is not as expected is left to a call that lists them.

use kube_vip_base::CowSet;
use nix::net::if_::if_nametoindex;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use rtnetlink::packet_route::RouteNetlinkMessage;

use super::{AT_ONCE, Addresses, Report, entry};
use crate::host::netlink::Requests;
use crate::plan::HeldAddress;

impl Addresses {
    /// As [`build`](Self::build), where `from` is held already.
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

    /// As [`retire`](Self::retire), where nothing of ours is held but `from` and `to`, and nothing that another program
    /// has left.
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

    async fn add_new(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
        added: &mut Vec<HeldAddress>,
    ) -> Option<()> {
        for wanted in few(to.difference(from))? {
            // Only reading one back tells whether this kernel keeps the marks.
            let keeps_marks = *self.added.values().next()?;
            let index = if_nametoindex(wanted.interface.as_str()).ok()?;
            let flags = NLM_F_CREATE | NLM_F_EXCL;
            self.add(&Requests::open().ok()?, wanted, index, flags).await.ok()?;
            self.added.insert((index, wanted.address), keeps_marks);
            added.push(wanted.clone());
        }
        Some(())
    }

    async fn remove_old(
        &mut self,
        from: &CowSet<HeldAddress>,
        to: &CowSet<HeldAddress>,
        removed: &mut Vec<HeldAddress>,
    ) -> Option<()> {
        for held in few(from.difference(to))? {
            let index = if_nametoindex(held.interface.as_str()).ok()?;
            // Any other may be somebody else's.
            self.added.get(&(index, held.address))?;
            let message = entry::message(index, held.address, self.tag, u32::MAX);
            let message = RouteNetlinkMessage::DelAddress(message);
            Requests::open().ok()?.change("remove an address", message, 0).await.ok()?;
            self.added.remove(&(index, held.address));
            removed.push(held.clone());
        }
        Some(())
    }
}

fn few<'a>(all: impl Iterator<Item = &'a HeldAddress>) -> Option<Vec<&'a HeldAddress>> {
    Some(all.take(AT_ONCE + 1).collect::<Vec<_>>()).filter(|all| all.len() <= AT_ONCE)
}
