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
    /// TCX rejects a program that is already attached, so the new link stays and the old links are removed.
    Tcx { old_link_pins: Vec<PathBuf> },
    /// At a clsact qdisc. Dropping the link detaches the program.
    Clsact { _link: SchedClassifierLink, old_filters: Filters },
}

impl SecondEgress {
    /// Attaches the new egress `program` ahead of the previous agents' one, on every interface that has one. Both then
    /// run until [`replace_old`](Self::replace_old). New TCX links are pinned in `staging`.
    pub(super) fn attach_all(
        program: &mut SchedClassifier,
        leftovers: &[Leftover],
        staging: &Pins,
        tag: u32,
    ) -> Result<Vec<Self>> {
        // An interface can have two old TCX links, if an earlier upgrade was interrupted while both programs ran.
        let mut old_links_by_interface = BTreeMap::<u32, Vec<PathBuf>>::new();
        for (ifindex, pin) in super::pinned_links(leftovers, TCX_EGRESS) {
            old_links_by_interface.entry(ifindex as u32).or_default().push(pin);
        }

        let mut attached = Vec::new();
        for (ifindex, old_link_pins) in old_links_by_interface {
            let Some(name) = interface_name(ifindex) else { continue };
            let link = attach_first(program, &name, Direction::Egress).context(name)?;
            link.pin(staging.link(TCX_EGRESS, ifindex))?;
            attached.push(Self::Tcx { old_link_pins });
        }

        // Kernels without TCX have clsact filters instead of links.
        for old_filters in old_clsact_filters(leftovers, Direction::Egress, tag) {
            attached.push(Self::Clsact { _link: old_filters.prepend(program)?, old_filters });
        }
        Ok(attached)
    }

    /// Ends the overlap of the two egress programs, so that only the new `program` runs, and only once.
    pub(super) fn replace_old(self, program: &mut SchedClassifier) -> Result<()> {
        match &self {
            // Removing the pins of the old links detaches the old program.
            Self::Tcx { old_link_pins } => {
                old_link_pins.iter().try_for_each(std::fs::remove_file)?;
            }
            // The old filter gets the new program. The additional filter is detached when `self` is dropped.
            Self::Clsact { old_filters, .. } => {
                let link = old_filters.install(program)?;
                // Dropping this link would detach the program.
                std::mem::forget(link);
            }
        }
        Ok(())
    }
}

/// Lists the clsact filters of each interface on which a previous agent has left one in `direction`. `tag` identifies
/// this kube-vip instance's filters. The ingress of bridge ports is skipped, because it runs a different program.
pub(super) fn old_clsact_filters(
    leftovers: &[Leftover],
    direction: Direction,
    tag: u32,
) -> Vec<Filters> {
    let interfaces: BTreeSet<_> = leftovers
        .iter()
        .flat_map(Leftover::interfaces_with_filters)
        .filter_map(interface_name)
        .collect();

    let mut filters_per_interface = Vec::new();
    for name in &interfaces {
        if direction == Direction::Ingress && is_bridge_port(name) {
            continue;
        }
        // `Detached` means that the interface has no filter with this tag.
        if let Ok(filters) = Filters::read(name, direction, tag)
            && filters.order() != Order::Detached
        {
            filters_per_interface.push(filters);
        }
    }
    filters_per_interface
}
