//! The status of a quorum.

use kube_vip_quorum::node;

use crate::config::Config;
use crate::election::Election as _;
use crate::election::quorum::Member;
use crate::linux::process;
use crate::status::{
    ClientsStatus, ConfigStatus, DataPlaneKind, DataPlaneStatus, QuorumHostStatus, QuorumRole,
    QuorumStatus, Status, version,
};

/// Builds the status of a witness: a host that votes in the Raft quorum, but has no VIPs and no data plane.
pub(in crate::agent) fn of_witness(
    config: &Config,
    file: &ConfigStatus,
    member: &Member,
    bind_errors: Vec<String>,
) -> Status {
    let raft_status = member.standing();
    let reason = Some("this host is a witness".to_owned());

    let mut notices = config.notices.clone();
    notices.extend(bind_errors);
    notices.extend(member.summary().notice);

    Status {
        instance: config.instance.clone(),
        version: version::FULL.to_owned(),
        host: config.local_peer.id.clone(),
        pid: std::process::id(),
        // A witness is ready while it has the quorum's up-to-date shared state.
        ready: raft_status.agreeing,
        config: file.clone(),
        data_plane: Some(DataPlaneStatus { kind: DataPlaneKind::None, reason, remedy: None }),
        // No local process is redirected to backends.
        clients: ClientsStatus { processes: "none".to_owned(), ..ClientsStatus::default() },
        quorum: Some(status(&raft_status)),
        process: Some(super::process(process::usage())),
        notices,
        ..Status::default()
    }
}

/// Whether this member has lost touch with the majority, so that the leader and owners it knows may be outdated.
pub(super) fn is_cut_off(status: &node::NodeStatus) -> bool {
    let is_member = status.role != node::Role::Outside;
    let has_current_shared_state = status.agreeing;
    // VIPs are granted only while a majority acknowledges the leader, so owning one shows recent contact.
    let owns_vips = !status.holding.is_empty();
    is_member && !has_current_shared_state && !owns_vips
}

/// Why this host is in no working quorum.
pub(super) fn error(status: &node::NodeStatus) -> Option<&str> {
    // A Raft leader keeps its role until it hears of a later term.
    if status.trouble.is_none() && status.role == node::Role::Leader && is_cut_off(status) {
        return Some(
            "this host was the leader, but reaches no majority; the others may have a new one",
        );
    }
    status.trouble.as_deref()
}

/// Converts the Raft node's state for the status. A host that reaches no majority shows no leader.
pub(super) fn status(raft_status: &node::NodeStatus) -> QuorumStatus {
    let mut quorum = QuorumStatus {
        role: role(raft_status.role),
        term: raft_status.term,
        leader: raft_status.leader.clone(),
        hosts: raft_status.hosts.iter().map(host).collect(),
        // Whether a membership change is in progress.
        changing: raft_status.changing,
        // The VIPs that only some hosts configure.
        differing: raft_status.differing.clone(),
        // The hosts on which the membership and the local configuration disagree.
        strangers: raft_status.strangers.clone(),
        trouble: error(raft_status).map(str::to_owned),
    };

    if is_cut_off(raft_status) {
        forget_leader(&mut quorum);
    }
    quorum
}

/// Removes all mention of a leader from `quorum`, for a host that is cut off and cannot know who leads now.
fn forget_leader(quorum: &mut QuorumStatus) {
    quorum.leader = None;

    let roles = quorum.hosts.iter_mut().map(|host| &mut host.role);
    for role in roles.chain([&mut quorum.role]) {
        if *role == QuorumRole::Leader {
            *role = QuorumRole::Voter;
        }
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

fn host(host: &node::MemberStatus) -> QuorumHostStatus {
    QuorumHostStatus {
        id: host.name.clone(),
        addresses: host.addresses.clone(),
        role: role(host.role),
        weight: host.weight,
        drained: host.drained,
        witness: host.witness,
        assigned: host.assigned.clone(),
    }
}
