//! Counts new flows, so that the agent enlarges or sweeps their tables in time; see [`kube_vip_common::growth`].

use kube_vip_common::growth::{COUNTS_CONFIRMED, COUNTS_NEW, GROWTH_TIMEOUT, Group};

use crate::flow_cache;
use crate::helpers::boot_time;
use crate::maps::{BUDGETS, LOW_BUDGETS, NEW_FLOWS};

/// Counts a new flow. Returns false if it could evict another one before the agent has made room.
#[inline(always)]
pub(crate) fn spend(group: Group) -> bool {
    spend_budget(group as u32, COUNTS_NEW) != 0
}

/// Like [`spend`], for a flow that is about to enter the table of established flows.
#[inline(always)]
pub(crate) fn spend_confirmed(group: Group) -> bool {
    spend_budget(group as u32, COUNTS_CONFIRMED) != 0
}

/// Counts a flow against the budget of a `group` of flow tables: the number of flows that fit before the agent must
/// make room. Returns 1 if the flow is admitted, and 0 if the budget is used up.
///
/// A budget counts either new or confirmed flows, and ignores the other kind of `event`. The agent is woken early, at
/// the budget's threshold.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn spend_budget(group: u32, event: u32) -> u32 {
    let Some(&budget) = BUDGETS.get(group).filter(|entry| entry.is_limited == event) else {
        return 1;
    };
    let Some(flows) = NEW_FLOWS.get_ptr_mut(group) else { return 1 };
    // SAFETY: the element stays allocated. A race between CPUs loses an increment or repeats a notification.
    let flows = unsafe { &mut *flows };

    if flows.beyond(budget.threshold).is_some() {
        // The agent is woken once for each threshold.
        if flows.notified_threshold != budget.threshold {
            (flows.notified, flows.notified_threshold) = (boot_time(), budget.threshold);
            if group == Group::Flows4 as u32 {
                // Cached connections look idle to the LRU table, which would evict them if no agent makes room.
                flow_cache::pause();
            }
            // The agent also checks periodically.
            let _ = LOW_BUDGETS.output(group, 0);
        }
        if flows.beyond(budget.limit).is_some() {
            // If the agent does not make room in time, new flows are admitted and evict old ones.
            return (boot_time().saturating_sub(flows.notified) > GROWTH_TIMEOUT).into();
        }
    }

    flows.count = flows.count.wrapping_add(1);
    1
}
