//! Publishes the node's status: role, leader, members and held VIPs.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;

use openraft::Membership;
use openraft::async_runtime::WatchReceiver as _;

use super::Inner;
use crate::cluster::{Cluster, LeaderTerm, NodeId, Vip};
use crate::raft::Member;
use crate::transport::{ClusterId, Keyring};

/// A host's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Not a member of any cluster.
    #[default]
    Outside,
    /// Replicates the log but does not vote.
    Learner,
    Voter,
    Leader,
}

/// Status of a cluster member, as known locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    pub name: String,
    pub addresses: Vec<SocketAddr>,
    pub role: Role,
    /// Relative share of the VIPs.
    pub weight: u32,
    pub drained: bool,
    pub witness: bool,
    /// The VIPs assigned to this member.
    pub assigned: Vec<IpAddr>,
}

/// Status of the local node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStatus {
    pub role: Role,
    pub cluster: Option<ClusterId>,
    /// The current leader's Raft term; 0 without a leader.
    pub term: u64,
    /// The leader's host name.
    pub leader: Option<String>,
    /// The VIPs that this host owns now, with their epochs.
    pub holding: BTreeMap<IpAddr, u64>,
    /// The cluster members, sorted by name.
    pub hosts: Vec<MemberStatus>,
    /// The shared backend health is up to date. If not, this host uses its local results.
    pub agreeing: bool,
    /// The cluster's hash seed, if the hosts share a secret; see [`Keyring::seed`].
    pub seed: Option<u64>,
    /// A membership change (joint consensus) is in progress.
    pub changing: bool,
    /// VIPs that are in either the local configuration or the cluster's list, but not both.
    pub differing: Vec<IpAddr>,
    /// Hosts that are either configured locally or cluster members, but not both.
    pub strangers: Vec<String>,
    /// The error that keeps this host out of the quorum, with a remedy.
    pub trouble: Option<String>,
    /// The node has stopped with the error in `trouble`, and must be restarted.
    pub failed: bool,
}

impl NodeStatus {
    pub fn voters(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().filter(|host| host.role >= Role::Voter).map(|host| host.name.as_str())
    }

    pub fn learners(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().filter(|host| host.role == Role::Learner).map(|host| host.name.as_str())
    }
}

impl Inner {
    /// Recomputes the node's status, and notifies its watchers if it has changed. Warns when this host's VIPs differ
    /// from the cluster's, once for each difference.
    pub(super) fn publish_status(&self) {
        let now = self.clock.now();
        let metrics = self.raft.server_metrics().borrow_watched().clone();
        let applied = self.applied.borrow().clone();
        let membership = metrics.membership_config.membership();
        // The leader according to this host's persisted vote.
        let current_leader = self.store.follows();

        let is_leader = self.leader_state.lock().is_some();
        let has_node_failed = self.failed.load(Ordering::Relaxed);
        let role =
            if is_leader { Role::Leader } else { self.follower_role(membership, has_node_failed) };

        let hosts = self.member_statuses(&applied.cluster, membership, current_leader, role);
        let mismatched_hosts = self.mismatched_hosts(&applied.cluster, &hosts, role);
        let owned_vips_with_epochs =
            self.holder.lock().holding(now).map(|lease| (lease.vip, lease.epoch)).collect();
        let mismatched_vips = self.mismatched_vips(&applied.cluster);

        self.status.send_if_modified(|status| {
            let is_backend_health_current = !has_node_failed && self.is_synced(now);
            let is_membership_changing = membership.get_joint_config().len() > 1;
            let leader_name = current_leader
                .and_then(|term| member_name(&applied.cluster, membership, term.leader));
            let cluster_id = self.store.cluster();
            let hash_seed = self.settings.protection.keyring().map(Keyring::seed);
            let next = NodeStatus {
                role,
                agreeing: is_backend_health_current,
                seed: hash_seed,
                cluster: cluster_id,
                term: current_leader.map_or(0, |leader| leader.term),
                leader: leader_name,
                holding: owned_vips_with_epochs,
                hosts,
                changing: is_membership_changing,
                differing: mismatched_vips,
                strangers: mismatched_hosts,
                // The error that keeps this host out of the quorum is set elsewhere.
                trouble: status.trouble.clone(),
                failed: has_node_failed,
            };

            if status.differing != next.differing && !next.differing.is_empty() {
                warn_about_mismatched_vips(&next.differing);
            }

            let changed = *status != next;
            *status = next;
            changed
        });
    }

    /// This host's role while it is not the leader. After a fatal error or a refused join request it is outside the
    /// cluster, even if its copy of the `membership` still lists it.
    fn follower_role(&self, membership: &Membership<NodeId, Member>, has_failed: bool) -> Role {
        if has_failed || self.join_refused.load(Ordering::Relaxed) {
            return Role::Outside;
        }
        membership_role(membership, self.store.node())
    }

    /// The status of each member, sorted by name. `own_role` is this host's role, which the caller has determined.
    fn member_statuses(
        &self,
        cluster: &Cluster,
        membership: &Membership<NodeId, Member>,
        leader: Option<LeaderTerm>,
        own_role: Role,
    ) -> Vec<MemberStatus> {
        let mut statuses = Vec::new();
        for (&node, host) in &cluster.hosts {
            let role = if node == self.store.node() {
                own_role
            } else if leader.is_some_and(|leader| leader.leader == node) {
                Role::Leader
            } else {
                membership_role(membership, node)
            };
            statuses.push(MemberStatus {
                name: host.name.clone(),
                addresses: host.addresses.clone(),
                role,
                weight: host.weight,
                drained: host.drained,
                witness: host.witness,
                assigned: cluster.of(node).map(|(vip, _)| vip).collect(),
            });
        }

        statuses.sort_by(|a, b| a.name.cmp(&b.name));
        statuses
    }

    /// The names of the hosts that are either in this host's configuration or among the cluster's `members`, but not
    /// both. Empty while this host is outside the cluster, because its member list is then unreliable.
    fn mismatched_hosts(
        &self,
        cluster: &Cluster,
        members: &[MemberStatus],
        own_role: Role,
    ) -> Vec<String> {
        if own_role == Role::Outside {
            return Vec::new();
        }

        let peers = self.configured_peers();
        let mut mismatched = Vec::new();
        for peer in &peers {
            let is_member = cluster.named(&peer.name).is_some();
            if !is_member {
                mismatched.push(peer.name.clone());
            }
        }

        for member in members {
            let is_configured = member.name == self.settings.name
                || peers.iter().any(|peer| peer.name == member.name);
            if !is_configured {
                mismatched.push(member.name.clone());
            }
        }
        mismatched
    }

    /// The VIPs that are in either this host's list or the cluster's, but not both.
    fn mismatched_vips(&self, cluster: &Cluster) -> Vec<IpAddr> {
        let cluster_vips = &cluster.vips;
        // There is no mismatch before a leader has written its VIP list.
        if cluster_vips.is_empty() {
            return Vec::new();
        }

        let own = self.wanted_vips(cluster);
        let only_own = own.keys().filter(|vip| !cluster_vips.contains_key(vip));
        let only_in_cluster = cluster_vips.keys().filter(|vip| !own.contains_key(vip));
        only_own.chain(only_in_cluster).copied().collect()
    }

    /// The VIPs that this host would assign as the leader: normally those that it is configured with. A witness, which
    /// only votes, takes them from the other members instead.
    pub(super) fn wanted_vips(&self, cluster: &Cluster) -> BTreeMap<IpAddr, Vip> {
        if !self.settings.witness {
            return self.configured_vips();
        }

        let mut wanted = BTreeMap::new();
        for host in cluster.hosts.values() {
            let Some(host_vips) = &host.vips else {
                // A host without a list of its own can hold all of the cluster's VIPs.
                wanted.extend(cluster.vips.clone());
                continue;
            };
            for vip in host_vips {
                let placement = cluster.vips.get(vip).cloned().unwrap_or_default();
                wanted.insert(*vip, placement);
            }
        }
        wanted
    }

    /// The VIPs of this host's configuration.
    pub(super) fn configured_vips(&self) -> BTreeMap<IpAddr, Vip> {
        self.vips.lock().clone()
    }

    /// Sets or clears the error in the status, and logs a new error as a warning.
    pub(super) fn set_error(&self, error: Option<String>) {
        let has_changed = self.publish_error(error.clone());
        if has_changed && let Some(error) = error {
            tracing::warn!("{error}");
        }
    }

    /// Sets or clears the error in the status without logging. Returns true if it changed.
    pub(super) fn publish_error(&self, error: Option<String>) -> bool {
        if error.is_none() && self.failed.load(Ordering::Relaxed) {
            // Never clear a fatal error.
            return false;
        }
        self.status.send_if_modified(|status| {
            let changed = status.trouble != error;
            status.trouble = error;
            changed
        })
    }
}

/// A host's role, apart from leadership.
fn membership_role(membership: &Membership<NodeId, Member>, node: NodeId) -> Role {
    if membership.voter_ids().any(|voter| voter == node) {
        Role::Voter
    } else if membership.get_node(&node).is_some() {
        Role::Learner
    } else {
        Role::Outside
    }
}

/// A member's name from its record in `cluster`, or from the Raft `membership` until that record is applied.
fn member_name(
    cluster: &Cluster,
    membership: &Membership<NodeId, Member>,
    node: NodeId,
) -> Option<String> {
    match cluster.hosts.get(&node) {
        Some(host) => Some(host.name.clone()),
        None => membership.get_node(&node).map(|member| member.name.clone()),
    }
}

fn warn_about_mismatched_vips(vips: &[IpAddr]) {
    let all: Vec<_> = vips.iter().map(ToString::to_string).collect();
    tracing::warn!(
        vips = %all.join(","),
        "VIPs not configured on all hosts; the leader's list applies, and a host \
         holds only the VIPs in its own configuration"
    );
}
