//! A flow table that is about to grow takes no flows beyond its budget, unless the agent does not respond.

use aya::maps::Array;
use kube_vip_common::growth::{Budget, EXHAUSTED, GROWTH_TIMEOUT, Group};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

fn change(kernel: &mut Kernel, group: Group, new: impl FnOnce(Budget) -> Budget) {
    let map = kernel.object.programs.map_mut("BUDGETS").expect("BUDGETS");
    let mut budgets: Array<_, Budget> = map.try_into().expect("an array");
    let old = budgets.get(&(group as u32), 0).expect("a budget");
    budgets.set(group as u32, new(old), 0).expect("a budget");
}

#[test]
fn an_exhausted_budget_delays_new_flows_for_a_limited_time() {
    for (v6, group) in [(false, Group::Flows4), (true, Group::Flows6)] {
        let mut kernel = Kernel::owning(&held(everywhere(&[At::Pod(1)])));
        let syn = |port| Packet::tcp(v6, (port, PORT), SYN, b"").frame();
        change(&mut kernel, group, |_| Budget {
            remaining: EXHAUSTED + 2,
            threshold: EXHAUSTED,
            notified: 0,
        });
        for port in [40000, 40001] {
            assert_eq!(kernel.run_xdp(&syn(port)).0, Verdict::Pass);
        }
        kernel.xdp(&syn(40002)).dropped(&[Reason::FlowTableGrowing]);

        change(&mut kernel, group, |it| Budget { notified: it.notified - GROWTH_TIMEOUT, ..it });
        assert_eq!(kernel.run_xdp(&syn(40002)).0, Verdict::Pass);
    }
}
