//! A second egress program on an interface, for as long as both know replies of their own. Whoever does
//! not know a packet leaves it to the next (`TCX_NEXT`, `TC_ACT_UNSPEC`), and a packet that the first
//! has rewritten comes from a VIP, which the other does not look for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use aya::programs::SchedClassifier;
use aya::programs::tc::SchedClassifierLink;

use crate::dataplane::ebpf::attach::{Filters, Order, attach_first};
use crate::dataplane::ebpf::object::Direction;
use crate::dataplane::ebpf::pins::{Leftover, Pins, TCX_EGRESS, interface_name};

/// The program ahead of the old one.
pub(super) enum Ahead {
    /// At TCX, where the kernel takes no program twice: this one stays, and the old one's links go.
    Tcx { old: Vec<PathBuf> },
    /// At a clsact qdisc. Dropping the link detaches the program.
    Clsact { _link: SchedClassifierLink, old: Filters },
}

impl Ahead {
    /// Wherever there is an old one.
    pub(super) fn all(
        program: &mut SchedClassifier,
        left: &[Leftover],
        next: &Pins,
        tag: u32,
    ) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        // An interrupted takeover has left two.
        let mut links = BTreeMap::<u32, Vec<PathBuf>>::new();
        for (index, pin) in super::links(left, TCX_EGRESS) {
            links.entry(index as u32).or_default().push(pin);
        }
        for (index, old) in links {
            let Some(name) = interface_name(index) else { continue };
            attach_first(program, &name, Direction::Egress)
                .context(name)?
                .pin(next.link(TCX_EGRESS, index))?;
            all.push(Self::Tcx { old });
        }
        for old in filters(left, Direction::Egress, tag) {
            all.push(Self::Clsact { _link: old.prepend(program)?, old });
        }
        Ok(all)
    }

    /// Ends it: the old program goes, and the new one stays in its place.
    pub(super) fn make_way(self, program: &mut SchedClassifier) -> Result<()> {
        match &self {
            Self::Tcx { old } => old.iter().try_for_each(std::fs::remove_file)?,
            // Dropping the link would detach the program.
            Self::Clsact { old, .. } => std::mem::forget(old.install(program)?),
        }
        Ok(())
    }
}

/// The clsact chains in which an earlier agent has left a filter.
pub(super) fn filters(left: &[Leftover], direction: Direction, tag: u32) -> Vec<Filters> {
    let names: BTreeSet<_> =
        left.iter().flat_map(Leftover::filters).filter_map(interface_name).collect();
    let chains = names.iter().filter_map(|name| Filters::read(name, direction, tag).ok());
    chains.filter(|it| it.order() != Order::Detached).collect()
}
