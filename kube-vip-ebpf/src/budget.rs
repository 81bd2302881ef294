//! Counts new flows, so that the agent enlarges or sweeps their tables in time; see [`kube_vip_common::growth`].

use kube_vip_common::growth::{COUNTS_CONFIRMED, COUNTS_NEW, GROWTH_TIMEOUT, Group};

use crate::flow_cache;
use crate::helpers::boot_time;
use crate::maps::{BUDGETS, LOW_BUDGETS, NEW_FLOWS};

/// Counts a new flow against the room left in a `group` of flow tables. Returns false if they are too full: until the
/// agent has made room, an insert could evict another flow.
#[inline(always)]
pub(crate) fn reserve_entry(group: Group) -> bool {
    spend_budget(group as u32, COUNTS_NEW) != 0
}

/// Counts a flow whose handshake is confirmed against the room left in a `group` of flow tables. Returns false if they
/// are too full to make it established.
#[inline(always)]
pub(crate) fn reserve_established_entry(group: Group) -> bool {
    spend_budget(group as u32, COUNTS_CONFIRMED) != 0
}

/// Counts a flow against the budget that the agent has granted for a `group` of flow tables. Returns 1 if the flow is
/// admitted, and 0 if the budget is used up.
///
/// `flow_kind` says whether the flow is new or confirmed. A budget counts only one kind, and always admits the other.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn spend_budget(group: u32, flow_kind: u32) -> u32 {
    const ADMITTED: u32 = 1;

    // Despite its name, `is_limited` holds the kind of flow that the budget counts.
    let Some(&budget) = BUDGETS.get(group).filter(|budget| budget.is_limited == flow_kind) else {
        return ADMITTED;
    };
    let Some(flows) = NEW_FLOWS.get_ptr_mut(group) else { return ADMITTED };
    // SAFETY: the element stays allocated. A race between CPUs loses an increment or repeats a notification.
    let flows = unsafe { &mut *flows };

    // `beyond` returns `Some` once the count has reached its argument. `notified` is the time of the last wake-up call.
    if flows.beyond(budget.threshold).is_some() {
        // The threshold comes before the limit, so that the agent is woken early. It is woken once per threshold.
        if flows.notified_threshold != budget.threshold {
            flows.notified = boot_time();
            flows.notified_threshold = budget.threshold;
            report_low_budget(group);
        }

        if flows.beyond(budget.limit).is_some() {
            // If the agent does not make room in time, new flows are admitted and evict old ones.
            let is_agent_overdue = boot_time().saturating_sub(flows.notified) > GROWTH_TIMEOUT;
            return is_agent_overdue.into();
        }
    }

    flows.count = flows.count.wrapping_add(1);
    ADMITTED
}

/// Wakes the agent because a `group` of flow tables is running out of room. For the local IPv4 flows, this also pauses
/// the cache in front of their table.
#[inline(always)]
fn report_low_budget(group: u32) {
    if group == Group::Flows4 as u32 {
        // Cached connections look idle to the LRU table, which would evict them if no agent makes room.
        flow_cache::pause();
    }
    // A failure is harmless, because the agent also checks the budgets periodically.
    let _ = LOW_BUDGETS.output(group, 0);
}
