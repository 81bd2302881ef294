//! A flow table that is about to grow takes no flows beyond its budget, unless the agent does not respond.

use aya::maps::{Array, RingBuf};
use kube_vip_common::growth::{Budget, GROWTH_TIMEOUT, Group, NewFlows};
use kube_vip_common::stats::Reason;

use super::cluster::*;
use super::frames::*;
use super::kernel::*;

/// Returns the old value.
pub(crate) fn change<V: aya::Pod>(
    kernel: &mut Kernel,
    name: &str,
    group: Group,
    new: impl FnOnce(V) -> V,
) -> V {
    let mut map: Array<_, V> =
        kernel.object.programs.map_mut(name).expect(name).try_into().expect("an array");
    let old = map.get(&(group as u32), 0).expect(name);
    map.set(group as u32, new(old), 0).expect(name);
    old
}

#[test]
fn an_exhausted_budget_delays_new_flows_for_a_limited_time() {
    for (v6, group, count) in [(false, Group::Flows4, 100), (true, Group::Flows6, u32::MAX)] {
        let mut kernel = Kernel::owning(&held(everywhere(&[At::Pod(1)])));
        let syn = |port| Packet::tcp(v6, (port, PORT), SYN, b"").frame();
        // A burst has passed the threshold while the agent was computing it.
        let budget = Budget { threshold: count - 5, limit: count.wrapping_add(2), is_limited: 1 };
        change(&mut kernel, "NEW_FLOWS", group, |it| NewFlows { count, ..it });
        change(&mut kernel, "BUDGETS", group, |_| budget);
        for port in [40000, 40001] {
            assert_eq!(kernel.run_xdp(&syn(port)).0, Verdict::Pass);
        }
        kernel.xdp(&syn(40002)).dropped(&[Reason::FlowTableGrowing]);

        change(&mut kernel, "NEW_FLOWS", group, |it: NewFlows| NewFlows {
            notified: it.notified - GROWTH_TIMEOUT,
            ..it
        });
        assert_eq!(kernel.run_xdp(&syn(40002)).0, Verdict::Pass);

        assert_eq!(
            change(&mut kernel, "BUDGETS", group, |_| budget),
            budget,
            "the program wrote the budget"
        );
        let ring = kernel.object.programs.map_mut("LOW_BUDGETS").expect("LOW_BUDGETS");
        let mut ring = RingBuf::try_from(ring).expect("a ring buffer");
        assert_eq!(std::iter::from_fn(|| ring.next().map(drop)).count(), 1, "notifications");
    }
}
