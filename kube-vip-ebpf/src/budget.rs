//! Counts new flows, so that the agent enlarges their tables in time; see [`kube_vip_common::growth`].

use kube_vip_common::growth::{EXHAUSTED, GROWTH_TIMEOUT, Group, UNLIMITED};

use crate::helpers::boot_time;
use crate::maps::{BUDGETS, LOW_BUDGETS};

/// Counts a new flow. Returns false if it could evict another one from a table that is about to grow.
#[inline(always)]
pub(crate) fn spend(group: Group) -> bool {
    spend_budget(group as u32) != 0
}

#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn spend_budget(group: u32) -> u32 {
    let Some(budget) = BUDGETS.get_ptr_mut(group) else { return 1 };
    // SAFETY: the element stays allocated. A race between CPUs loses a decrement, but skips no value.
    let budget = unsafe { &mut *budget };
    let remaining = match budget.remaining {
        UNLIMITED => return 1,
        EXHAUSTED => return (boot_time().wrapping_sub(budget.notified) > GROWTH_TIMEOUT).into(),
        remaining => remaining - 1,
    };
    budget.remaining = remaining;
    if remaining == budget.threshold {
        budget.notified = boot_time();
        // The agent also checks periodically.
        let _ = LOW_BUDGETS.output(group, 0);
    }
    1
}
