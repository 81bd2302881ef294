//! One test for each mode. `cargo xtask test` has time for two of them.

use anyhow::Result;

use crate::comparison::{compare, replay};
use crate::plan::Mode;

#[test]
fn tc() -> Result<()> {
    compare(Mode::Tc)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn xdp() -> Result<()> {
    compare(Mode::Xdp)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn election() -> Result<()> {
    compare(Mode::Election)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn bgp() -> Result<()> {
    compare(Mode::Bgp)
}

#[test]
fn no_bpf() -> Result<()> {
    compare(Mode::NoBpf)
}

#[test]
#[ignore = "`cargo xtask compare` runs it"]
fn no_bpf_election() -> Result<()> {
    compare(Mode::NoBpfElection)
}

#[test]
fn a_fixed_port_reaches_kube_proxy_after_its_service_was_absent() -> Result<()> {
    let sequence = "link/v6; 0 start n1/c blue; 0.8 start n3/a blue; 1.1+2.5 set type=NodePort; \
                    7.9 set announce-only=true; 12 scale 2";
    replay(Mode::Election, sequence)
}

#[test]
fn a_silent_owner_keeps_its_sessions_while_another_node_gets_a_pod() -> Result<()> {
    replay(Mode::Tc, "routed/v4; 0 start n1/a blue; 10 start n2/host blue; 7.5+7 silence n1")
}

#[test]
fn a_udp_client_that_keeps_sending_reaches_a_recreated_service() -> Result<()> {
    replay(
        Mode::NoBpfElection,
        "routed/v4 n2/v4; 0 start n1/a blue; 1.5+4 set deleted=true; 12 set label=changed",
    )
}

#[test]
fn an_agent_that_restarts_beside_a_dead_node_avoids_it() -> Result<()> {
    replay(
        Mode::Election,
        "routed/v6; 0 start n1/a blue; 0 start n3/c blue; 2+13 silence n3; 2.8+0 stop-agent n1",
    )
}

#[test]
fn a_node_that_returns_without_its_agent_takes_no_connection() -> Result<()> {
    replay(
        Mode::Tc,
        "routed/v4 link/v4; 0 start n3/c blue; 7.5 start n2/a blue; 24 set label=changed; \
         1+22 kill-agent n3; 7+8 unplug n3",
    )
}

#[test]
fn a_new_agent_keeps_the_connections_that_its_node_got_without_one() -> Result<()> {
    replay(
        Mode::Bgp,
        "routed/v4 link/v4; 0 start n2/a blue; 0 start n3/a blue; 22 set label=changed; \
         2+12 kill-agent n2; 6.5+3 silence n3",
    )
}

#[test]
fn a_selector_change_to_a_host_network_pod_loses_no_request() -> Result<()> {
    replay(
        Mode::Tc,
        "routed/v4 link/v4; 0 start n1/b blue; 0 start n3/host green; 3 set selector=green; \
         8 set label=changed; 2.5+1.5 cut-api n3",
    )
}

#[test]
fn a_connection_outlives_the_move_of_its_slot_to_a_node_without_an_agent() -> Result<()> {
    replay(
        Mode::Tc,
        "routed/v4 link/v4; 0 start n3/a blue; 0 set protocol=TCP; 2.5 start n2/a blue; \
         4.6+9 terminate n2/a; 2+8 freeze-agent n3",
    )
}

#[test]
fn a_udp_session_outlives_the_move_of_its_slot_to_a_node_without_an_agent() -> Result<()> {
    replay(
        Mode::Tc,
        "routed/v4 link/v4; 0 start n3/a blue; 2.5 start n2/a blue; 15.5+9 terminate n2/a; \
         2+20 freeze-agent n3",
    )
}

#[test]
fn fixed_ports_recover_from_a_type_change_under_a_frozen_owner() -> Result<()> {
    replay(
        Mode::Tc,
        "routed/v4; 0 start n3/a blue; 5.7 set nodes=kubernetes.io/hostname!=n1; \
         12.3+0.5 set type=ClusterIP; 14.4 start n2/a blue; 17.6 start n1/b blue; \
         30 set label=changed; 6.2+1.6 silence n3; 12.1+13 freeze-agent n2",
    )
}

#[test]
fn a_port_that_returns_keeps_the_connections_of_kube_proxy() -> Result<()> {
    replay(
        Mode::Tc,
        "routed/v4; 0 start n1/host blue; 2.8 start n1/c blue; \
         5+5.6 set ipFamilyPolicy=RequireDualStack; 5.6+6 set ignore=true; 8.2 start n1/host blue; \
         9.1 set loadBalancerSourceRanges=all; 12.2 start n3/c blue; 12.8 scale 2; \
         18 set label=changed",
    )
}

#[test]
fn a_shared_address_does_not_follow_the_pods_of_policy_cluster() -> Result<()> {
    replay(
        Mode::NoBpfElection,
        "routed/v4; 0 start n2/a blue; 0 start n1/a green; 0 set externalTrafficPolicy=Local; \
         0 set neighbour=green; 0 set neighbourAddress=shared; 3+2 unready n2/a",
    )
}
