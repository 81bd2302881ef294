//! The status of a quorum.

use kube_vip_quorum::node;

use crate::publish::{QuorumHostStatus, QuorumRole, QuorumStatus};

pub(super) fn status(standing: &node::NodeStatus) -> QuorumStatus {
    let host = |host: &node::MemberStatus| QuorumHostStatus {
        id: host.name.clone(),
        addresses: host.addresses.clone(),
        role: role(host.role),
        weight: host.weight,
        drained: host.drained,
        assigned: host.assigned.clone(),
    };
    QuorumStatus {
        role: role(standing.role),
        term: standing.term,
        leader: standing.leader.clone(),
        hosts: standing.hosts.iter().map(host).collect(),
        changing: standing.changing,
        differing: standing.differing.clone(),
        strangers: standing.strangers.clone(),
        trouble: standing.trouble.clone(),
    }
}

fn role(role: node::Role) -> QuorumRole {
    match role {
        node::Role::Outside => QuorumRole::Outside,
        node::Role::Learner => QuorumRole::Learner,
        node::Role::Voter => QuorumRole::Voter,
        node::Role::Leader => QuorumRole::Leader,
    }
}
