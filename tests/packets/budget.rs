//! A flow table that is about to grow takes no flows beyond its budget, unless the agent does not respond.

use aya::maps::{Array, RingBuf};
use kube_vip::plan::{Backend, ForwardingPath};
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
    map.set(group as u32, &new(old), 0).expect(name);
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

#[test]
fn an_exhausted_budget_drops_nothing_for_the_service_proxy() {
    for (v6, group) in [(false, Group::Flows4), (true, Group::Flows6)] {
        let mut frontends = everywhere(&[]);
        for (&(vip, port, _), frontend) in &mut frontends {
            let proxy = Backend::new(Some("host".into()), 1, ForwardingPath::Here);
            frontend.backends.insert((vip, port).into(), proxy);
            frontend.delegated = Some("announce-only".into());
        }

        let mut kernel = Kernel::owning(&held(frontends));
        let budget = Budget { threshold: 95, limit: 100, is_limited: 1 };
        change(&mut kernel, "NEW_FLOWS", group, |flows| NewFlows { count: 100, ..flows });
        change(&mut kernel, "BUDGETS", group, |_| budget);

        let ports = (40000, PORT);
        for packet in [
            Packet::udp(v6, ports, b"query"),
            Packet::tcp(v6, ports, SYN, b""),
            Packet::tcp(v6, ports, ACK, b"request"),
        ] {
            let frame = packet.frame();
            assert_eq!(kernel.run_xdp(&frame), (Verdict::Pass, frame));
        }
    }
}
