//! The sequences that once failed the comparison.

use anyhow::Result;

use crate::comparison::replay_all;
use crate::plan::Mode;

#[test]
fn sessions_outlive_silent_nodes_and_absent_agents() -> Result<()> {
    replay_all(
        Mode::Tc,
        &[
            // A silent owner keeps its sessions while another node gets a Pod.
            "routed/v4; 0 start n1/a blue; 10 start n2/host blue; 7.5+7 silence n1",
            // With session affinity, no datagram looks for its session on the new Pods of a silent node.
            "link/v6 pod-n1/v4; 0 start n1/c blue; 0 set sessionAffinity=10800; 4.6 scale 4; \
             4+1.9 silence n2",
            // A node that returns without its agent takes no connection.
            "routed/v4 link/v4; 0 start n3/c blue; 7.5 start n2/a blue; 24 set label=changed; \
             1+22 kill-agent n3; 7+8 unplug n3",
            // A connection outlives the move of its slot to a node without an agent.
            "routed/v4 link/v4; 0 start n3/a blue; 0 set protocol=TCP; 2.5 start n2/a blue; \
             4.6+9 terminate n2/a; 2+8 freeze-agent n3",
            // So does a UDP session.
            "routed/v4 link/v4; 0 start n3/a blue; 2.5 start n2/a blue; 15.5+9 terminate n2/a; \
             2+20 freeze-agent n3",
        ],
    )
}

#[test]
fn a_rebooted_node_resets_no_connection_of_another() -> Result<()> {
    replay_all(
        Mode::Tc,
        &[
            // Without its agent, n3 reports no stray, so its connections are looked for on n2 first.
            "routed/v4; 0 start n3/b blue; 2.6 start n2/host blue; 9.5+2.5 unready n3/b; 2.8+6 reboot n2; \
           5+9 freeze-agent n3",
            // n2 succeeds a silent owner, and has never seen a Pod of the Service.
            "link/v4 routed/v4; 0 start n1/a blue; 1.5 set selector=green; \
             1+1 reboot n2; 1+17 drain n3; 13+4 silence n1",
        ],
    )
}

#[test]
fn a_silent_node_swallows_no_connection_of_another() -> Result<()> {
    replay_all(
        Mode::Tc,
        &[
            // Without the API server, n2 does not learn that its slots have moved, and so reports no stray.
            "routed/v4 link/v4; 0 start n2/b blue; 0 start n1/a blue; 0 start n3/b green; \
             9.9 start n3/a green; 13 set selector=green; 7.5+15 silence n1; 9.7+10 cut-api n2",
            // n2 has missed a Pod on n3, but sends no new UDP flow of another Service through that node.
            "link/v4 routed/v4; 0 start n1/a blue; 0 start n2/a green; 0 set neighbour=green; \
             3 start n3/b blue; 10 set label=changed; 1+8 cut-api n2; 6.9+0.8 silence n3",
        ],
    )
}

#[test]
fn an_unanswered_syn_leads_no_later_connection_to_its_pod() -> Result<()> {
    replay_all(
        Mode::Xdp,
        &[
            "link/v6; 0 start n2/b blue; 0 start n3/c blue; 0 start n2/c blue; 0 set neighbour=blue; \
           5.6 start n2/a blue; 8.8+3.2 unready n2/c; 12 start n1/c blue; 18.1+3.8 unready n3/c; \
           19.8+6.8 terminate n3/c; 20.6 set neighbourAddress=shared; \
           5+2 freeze-api; 5.7+9.1 freeze-agent n2; 10+9.1 silence n3",
        ],
    )
}

#[test]
fn clients_follow_edits_of_a_service() -> Result<()> {
    replay_all(
        Mode::Tc,
        &[
            // A selector change to a Pod in the host's network loses no request.
            "routed/v4 link/v4; 0 start n1/b blue; 0 start n3/host green; 3 set selector=green; \
             8 set label=changed; 2.5+1.5 cut-api n3",
            // Fixed ports recover from a type change under a frozen owner.
            "routed/v4; 0 start n3/a blue; 5.7 set nodes=kubernetes.io/hostname!=n1; \
             12.3+0.5 set type=ClusterIP; 14.4 start n2/a blue; 17.6 start n1/b blue; \
             30 set label=changed; 6.2+1.6 silence n3; 12.1+13 freeze-agent n2",
            // A port that returns keeps the connections of kube-proxy.
            "routed/v4; 0 start n1/host blue; 2.8 start n1/c blue; \
             5+5.6 set ipFamilyPolicy=RequireDualStack; 5.6+6 set ignore=true; \
             8.2 start n1/host blue; 9.1 set loadBalancerSourceRanges=all; 12.2 start n3/c blue; \
             12.8 scale 2; 18 set label=changed",
            // So do its UDP sessions.
            "link/v4; 0 start n1/a blue; 0 start n2/a blue; 0 start n3/a blue; 0 set announce-only=true; \
             3+6 set deleted=true; 14 set label=changed",
        ],
    )
}

#[test]
fn with_a_lease_for_each_service_with_bpf() -> Result<()> {
    replay_all(
        Mode::Election,
        &[
            // A fixed port reaches kube-proxy after its Service was absent.
            "link/v6; 0 start n1/c blue; 0.8 start n3/a blue; 1.1+2.5 set type=NodePort; \
             7.9 set announce-only=true; 12 scale 2",
            // An edit of the Lease's name does not delay a failover.
            "link/v6 n2/v6; 0 start n2/a blue; 0 set externalTrafficPolicy=Local; 0.5 start n1/a blue; \
             3+4.5 set leaseName=renamed; 18 set label=changed; 5.2+2 cut-api n2; 6+5.4 reboot n2",
            // Nor does one that the owner has not seen before it dies.
            "link/v4; 0 start n2/a blue; 0 set externalTrafficPolicy=Local; 0.5 start n1/a blue; \
             5.5 set leaseName=renamed; 18 set label=changed; 5.2+2 cut-api n2; 6+5.4 reboot n2",
            // A Pod's UDP flow leaves a former target port, although the new Service's status is late.
            "pod-n1/v6; 0 start n2/a blue; 0 set externalTrafficPolicy=Local; 1+2.5 set targetPort=closed; \
             2.5+1.4 set deleted=true; 18 set label=changed; 3.8+5 freeze-agent n2",
            // A node that has caught up sends no new UDP flow through a peer without Pods.
            "link/v4 routed/v4; 0 start n1/a blue; 2 start n3/b blue; 6+0.5 terminate n3/b; \
             9 start n1/b blue; 16 set label=changed; 1+4 cut-api n1; 12.4+0.8 silence n3",
            // With `flush-conntrack`, a new owner keeps the UDP sessions of its own processes.
            "routed/v6 n3/v6; 0 start n1/a blue; 0 set externalTrafficPolicy=Local; \
             0 set flush-conntrack=true; 2+12 terminate n1/a; 4.5 start n3/a blue",
            // An agent that restarts beside a dead node avoids it.
            "routed/v6; 0 start n1/a blue; 0 start n3/c blue; 2+13 silence n3; 2.8+0 stop-agent n1",
            // The segments of a silent node's connections visit no data plane that lacks their port.
            "link/v4 routed/v4; 0 start n2/a blue; 0 set externalTrafficPolicy=Local; \
             0.5+6 set type=NodePort; 15.6 start n1/a blue; 20 set label=changed; \
             5+14 stop-agent n1; 15.5+3 silence n2",
        ],
    )
}

#[test]
fn with_a_lease_for_each_service_without_bpf() -> Result<()> {
    replay_all(
        Mode::NoBpfElection,
        &[
            // A UDP client that keeps sending reaches a recreated Service.
            "routed/v4 n2/v4; 0 start n1/a blue; 1.5+4 set deleted=true; 12 set label=changed",
            // With `announce-only`, it also keeps its Pod.
            "link/v4; 0 start n1/a blue; 0 start n2/a blue; 0 start n3/a blue; 0 set announce-only=true; \
             3+6 set deleted=true; 14 set label=changed",
            // A shared address does not follow the Pods of policy Cluster.
            "routed/v4; 0 start n2/a blue; 0 start n1/a green; 0 set externalTrafficPolicy=Local; \
             0 set neighbour=green; 0 set neighbourAddress=shared; 3+2 unready n2/a",
        ],
    )
}

#[test]
fn with_bgp() -> Result<()> {
    replay_all(
        Mode::Bgp,
        &[
            // A new agent keeps the connections that its node got without one.
            "routed/v4 link/v4; 0 start n2/a blue; 0 start n3/a blue; 22 set label=changed; \
             2+12 kill-agent n2; 6.5+3 silence n3",
            // A node that dies just after its agent's restart keeps no route.
            "routed/v4 routed/v6; 0 start n1/c blue; 0 set ipFamilyPolicy=RequireDualStack; \
             2+3 kill-agent n2; 5.55+7 silence n2",
            // Connections outlast a switch to kube-proxy while their slot's former node is silent.
            "link/v4; 0 start n2/a blue; 2.5 scale 2; 11.8 set announce-only=true; \
             7.2+12 silence n1; 8.9+2 stop-agent n3",
            // A node that returns while the API server is down resets no connection to the Pods that it has missed.
            "link/v4 routed/v4; 0 start n3/a blue; 2 scale 3; 18 set label=changed; \
             1.5+8 silence n3; 4+13 kill-api",
            // Nor does it if those Pods' node has lost its agent meanwhile.
            "routed/v4 routed/v6; 0 start n2/b blue; 0 set ipFamilyPolicy=RequireDualStack; \
             0 set protocol=TCP; 7.8 start n3/c blue; 5.4+6.4 unplug n2; 9.4+9 stop-agent n3",
            // A node that was cut off does not count that time as another node's silence.
            "link/v4 routed/v4; 0 start n2/b blue; 0 start n1/a blue; 24 set label=changed; \
             2+16.5 silence n1; 18.5+5 silence n2",
            // After a return from kube-proxy, no new flow that needs NAT goes to a terminating Pod.
            "n2/v4; 0 start n2/a blue; 0 start n1/a blue; 1+12 terminate n1/a; \
             4.6+0.5 set announce-only=true; 6+3 set protocol=TCP",
        ],
    )
}
