//! Handles other hosts' claims to VIPs.

use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::state::{Agent, State};
use crate::status::history::conflicts::Claim;

impl Agent {
    /// Handles a claim: an ARP or neighbour discovery packet in which another host says that it has one of the VIPs.
    /// The election is told of it, and it is reported as an address conflict unless it comes from a legitimate owner.
    pub(super) async fn handle_claim(&mut self, claim: Claim) {
        if let Some(quorum_member) = self.election.member() {
            quorum_member.hear(&claim);
        }

        let mut state = self.state.lock().await;
        let Claim { address, mac, .. } = claim;
        if let Some(cluster) = &state.cluster
            && let Some(agent_group) = &cluster.group
        {
            agent_group.report_claim(address, mac);

            // The Lease election settles conflicts between the agents of a Kubernetes cluster.
            if agent_group.is_agent(mac) {
                debug!(%address, %mac, protocol = claim.by, "an agent announced the VIP");
                return;
            }
        }

        if is_conflict(&state, &claim) {
            handle_conflict(&mut state, claim);
        }
    }
}

/// Whether another host's announcement of a VIP (`claim`) is an address conflict, rather than that of a legitimate
/// owner.
fn is_conflict(state: &State, claim: &Claim) -> bool {
    let Claim { address, mac, by: protocol, .. } = *claim;

    // Ignore a claim to a VIP without an owner, and one from the VIP's virtual MAC address, which every owner uses.
    let vip = state.desired.dataplane.vips.get(&address);
    let is_owned_here = vip.is_some_and(|vip| vip.grant.is_some());
    let has_owner = is_owned_here || vip.is_some_and(|vip| vip.owner.is_some());
    let is_virtual_mac = state.config.vips.macvlan(&address).is_some_and(|link| link.mac == mac.0);
    if !has_owner || is_virtual_mac {
        debug!(%address, %mac, protocol, "ignoring VIP announcement");
        return false;
    }

    // A new owner's announcement may arrive before the election reports the failover.
    if state.config.election.fails_over()
        && let Some(peer) = state.member_at(mac)
    {
        debug!(%address, %peer, protocol, "peer announced the VIP");
        return false;
    }

    // Under VRRP, a host that does not own the VIP is a backup. It must accept any claim as the master's, because the
    // master need not be a known peer.
    let uses_vrrp = state.config.election.vrrp().is_some();
    let is_vrrp_backup = uses_vrrp && state.drivers.dataplane.fence().remaining(&address).is_none();
    !is_vrrp_backup
}

/// Reports that another host uses a VIP. If this host owns the VIP, it also defends it by announcing it again, unless
/// the other host is a member of the cluster: the election settles such conflicts.
fn handle_conflict(state: &mut State, claim: Claim) {
    let Claim { address, mac, by: protocol, .. } = claim;
    warn!(
        %address, %mac, interface = claim.interface,
        "address conflict: another host claims the VIP by {protocol}"
    );
    if let Some(cluster) = &state.cluster {
        cluster.reporter.conflict(&claim);
    }

    let is_owner =
        state.desired.dataplane.vips.get(&address).is_some_and(|vip| vip.grant.is_some());
    let only_record = !is_owner || state.member_at(mac).is_some();

    // Record the claim. The result says whether to defend the VIP now, which is rate-limited.
    let should_defend = state.conflicts.note(claim, only_record, Instant::now());
    if should_defend {
        info!(%address, %mac, "defending the VIP with an announcement (RFC 5227 §2.4)");
        state.drivers.defend(address);
    }
}
