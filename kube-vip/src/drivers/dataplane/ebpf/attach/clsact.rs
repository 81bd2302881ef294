//! Manages our filters on a clsact qdisc, for kernels without TCX.
//!
//! A filter has no link to pin, so an instance finds its own by their handle.

use aya::programs::links::Link as _;
use aya::programs::tc::{NlOptions, SchedClassifierLink, TcAttach, TcAttachType};
use aya::programs::{ProgramError, SchedClassifier};
use nix::net::if_::if_nametoindex;

use super::{Direction, Order};
use crate::linux::tc_filters::{self, Filter};

/// The priority of a filter that no foreign one precedes. Every version of the agent looks for it there.
const PRIORITY: u16 = 4989;

/// The priority that runs first. Within it, the newest filter leads (`net/sched/cls_bpf.c`, `cls_bpf_change`).
const FIRST: u16 = 1;

/// The filters in one direction of an interface, in the order in which they run.
pub(crate) struct Filters {
    ifindex: u32,
    direction: Direction,
    /// The instance's handle. Its complement is used too, so that two filters fit into one priority.
    tag: u32,
    all: Vec<Filter>,
}

impl Filters {
    /// Lists the clsact filters in one direction of an interface; a missing interface has none. `tag` is the filter
    /// handle that identifies this kube-vip instance.
    pub(crate) fn read(
        interface: &str,
        direction: Direction,
        tag: u32,
    ) -> Result<Self, ProgramError> {
        let Ok(ifindex) = if_nametoindex(interface) else {
            return Ok(Self { ifindex: 0, direction, tag, all: Vec::new() });
        };
        let all = tc_filters::list(ifindex, direction == Direction::Ingress)?;
        Ok(Self { ifindex, direction, tag, all })
    }

    /// The filters of this kube-vip instance. Their handle is the instance's tag, or the tag's complement: while a
    /// filter is being replaced, two may share a priority, and then need different handles.
    fn own_filters(&self) -> impl Iterator<Item = &Filter> {
        let handles = [self.tag, !self.tag];
        self.all.iter().filter(move |filter| filter.is_kube_vip && handles.contains(&filter.handle))
    }

    /// Whether this instance's filter is missing, runs behind another product's filter, or has only kube-vip filters
    /// ahead of it.
    pub(crate) fn order(&self) -> Order {
        let Some(own) = self.own_filters().next() else { return Order::Detached };
        let mut ahead = self.all.iter().take_while(|filter| *filter != own);
        if ahead.all(|filter| filter.is_kube_vip) { Order::First } else { Order::Behind }
    }

    /// Puts `program` into this kube-vip instance's clsact filter, or adds a filter if it has none. If the instance has
    /// several, only the one that runs last is kept. The qdisc must exist.
    pub(crate) fn install(
        &self,
        program: &mut SchedClassifier,
    ) -> Result<SchedClassifierLink, ProgramError> {
        let Some(kept) = self.own_filters().last() else {
            return self.add(program, PRIORITY, self.tag);
        };
        let link_id = program.attach_to_link(self.link(kept)?)?;
        let link = program.take_link(link_id)?;

        // Remove the duplicate that an agent leaves if it is killed while moving its filter.
        for duplicate in self.own_filters().filter(|filter| *filter != kept) {
            self.link(duplicate)?.detach()?;
        }
        Ok(link)
    }

    /// Adds a second TC filter for `program`, which runs before this instance's existing filter and before any other
    /// product's. Lower priority numbers run first, and [`FIRST`] is the lowest.
    pub(crate) fn prepend(
        &self,
        program: &mut SchedClassifier,
    ) -> Result<SchedClassifierLink, ProgramError> {
        let Some(own) = self.own_filters().next() else {
            return self.add(program, FIRST, self.tag);
        };

        if own.priority == FIRST {
            // There is no earlier priority, but within a priority the newest filter runs first. The two filters need
            // different handles, so the new one gets the complement of the old.
            let other_handle = !own.handle;
            return self.add(program, FIRST, other_handle);
        }

        // If no other product is ahead, it is enough to precede our own filter.
        let priority = if self.order() == Order::First { own.priority - 1 } else { FIRST };
        self.add(program, priority, self.tag)
    }

    /// Removes the instance's filters, and returns whether there were any.
    pub(crate) fn remove(&self) -> Result<bool, ProgramError> {
        let had_filters = self.own_filters().next().is_some();
        for filter in self.own_filters() {
            self.link(filter)?.detach()?;
        }
        Ok(had_filters)
    }

    /// Attaches `program` as a new clsact filter with this priority and handle.
    fn add(
        &self,
        program: &mut SchedClassifier,
        priority: u16,
        handle: u32,
    ) -> Result<SchedClassifierLink, ProgramError> {
        let parent = TcAttachType::from(self.direction).into();
        let options = NlOptions { priority, handle: handle.into(), classid: None };
        let id = program.attach(self.ifindex, TcAttach::Netlink { parent, options })?;
        program.take_link(id)
    }

    /// Wraps an existing filter in an aya link, through which it can be replaced or detached.
    fn link(&self, filter: &Filter) -> Result<SchedClassifierLink, ProgramError> {
        let link = SchedClassifierLink::attached(
            self.ifindex,
            TcAttachType::from(self.direction).into(),
            filter.priority,
            filter.handle.into(),
            None,
        )?;
        Ok(link)
    }
}
