//! Runs the old and new egress programs together during a takeover. Each passes unknown packets on (`TCX_NEXT`,
//! `TC_ACT_UNSPEC`). No reply is rewritten twice, because its source is then a VIP, which the second program ignores.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use aya::programs::SchedClassifier;
use aya::programs::tc::SchedClassifierLink;

use crate::drivers::dataplane::ebpf::attach::{Filters, Order, attach_first, is_bridge_port};
use crate::drivers::dataplane::ebpf::object::Direction;
use crate::drivers::dataplane::ebpf::pins::{Leftover, Pins, TCX_EGRESS, interface_name};

/// The new egress program, attached ahead of the old one.
pub(super) enum SecondEgress {
    /// TCX rejects a program that is already attached, so the new link stays and the `old` links are removed.
    Tcx { old: Vec<PathBuf> },
    /// At a clsact qdisc. Dropping the link detaches the program.
    Clsact { _link: SchedClassifierLink, old: Filters },
}

impl SecondEgress {
    /// Attaches `program` on every interface that has an old egress program.
    pub(super) fn all(
        program: &mut SchedClassifier,
        left: &[Leftover],
        next: &Pins,
        tag: u32,
    ) -> Result<Vec<Self>> {
        // After an interrupted takeover, an interface has two links.
        let mut links = BTreeMap::<u32, Vec<PathBuf>>::new();
        for (ifindex, pin) in super::links(left, TCX_EGRESS) {
            links.entry(ifindex as u32).or_default().push(pin);
        }

        let mut all = Vec::new();
        for (ifindex, old) in links {
            let Some(name) = interface_name(ifindex) else { continue };
            let link = attach_first(program, &name, Direction::Egress).context(name)?;
            link.pin(next.link(TCX_EGRESS, ifindex))?;
            all.push(Self::Tcx { old });
        }

        for old in filters(left, Direction::Egress, tag) {
            all.push(Self::Clsact { _link: old.prepend(program)?, old });
        }
        Ok(all)
    }

    /// Detaches the old program, leaving only the new one.
    pub(super) fn replace_old(self, program: &mut SchedClassifier) -> Result<()> {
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

    let mut chains = Vec::new();
    for name in &names {
        if direction == Direction::Ingress && is_bridge_port(name) {
            continue;
        }
        if let Ok(filters) = Filters::read(name, direction, tag)
            && filters.order() != Order::Detached
        {
            chains.push(filters);
        }
    }
    chains
}
