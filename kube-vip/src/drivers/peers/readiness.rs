//! Shared backend readiness for Lease elections: the VIP owner sends its unready backends to all peers, so that their
//! tables match. Without that list, a host uses its own health checks.

use std::collections::BTreeSet;

use kube_vip_quorum::transport::MAX_APP_MESSAGE;

use super::Shared;
use super::message::Message;
use crate::view::{VipRole, VipRoles};

/// The unready backends reported by a VIP owner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerReadiness {
    /// Name of the reporting host.
    reporter: String,
    /// Health check keys, as in [`Check::question`](crate::view::Check::question).
    unready: BTreeSet<String>,
}

impl OwnerReadiness {
    /// Returns the unready backends from the last report that a VIP's owner has sent, even if that host is no longer
    /// the owner.
    pub(crate) fn reported(&self) -> &BTreeSet<String> {
        &self.unready
    }

    /// Returns the backends that a peer has reported as unready, if that report counts. Returns `None` otherwise.
    ///
    /// It counts only if the peer owns all VIPs. `roles` has this host's view of each VIP's owner.
    pub fn counts(&self, roles: &VipRoles) -> Option<BTreeSet<String>> {
        let reporter_owns_all_vips =
            !roles.is_empty() && roles.values().all(|role| self.is_owned_by_reporter(role));
        reporter_owns_all_vips.then(|| self.unready.clone())
    }

    /// Whether a VIP is owned by the peer that has sent this report. `role` is this host's own role for that VIP.
    fn is_owned_by_reporter(&self, role: &VipRole) -> bool {
        match role {
            VipRole::Follower { owner } => owner.as_deref() == Some(&self.reporter),
            VipRole::Owner { .. } => false,
        }
    }
}

impl Shared {
    /// Sends peers the backends that this host excludes as `unready`, if that list has changed. It is `None` if this
    /// host does not own the VIPs, and nothing is sent then.
    pub(super) fn report_excluded(&self, unready: Option<BTreeSet<String>>) {
        let unready = unready.map(cut_to_one_message);

        let mut last_reported = self.last_sent_excluded.lock();
        if *last_reported == unready {
            return;
        }

        if let Some(unready) = &unready {
            self.for_each_outbox(|outbox| outbox.report_excluded(unready.clone()));
        }
        *last_reported = unready;
    }

    /// The current list of excluded backends, for a newly connected peer.
    pub(super) fn excluded_backends(&self) -> Option<BTreeSet<String>> {
        self.last_sent_excluded.lock().clone()
    }

    /// Stores which backends the VIP's owner, `reporter`, excludes as `unready`. Watchers wake only if that report has
    /// changed.
    pub(super) fn receive_excluded(&self, reporter: &str, unready: BTreeSet<String>) {
        let owner_readiness = OwnerReadiness { reporter: reporter.to_owned(), unready };
        self.owner_readiness.send_if_modified(|old| {
            let has_changed = *old != owner_readiness;
            *old = owner_readiness;
            has_changed
        });
    }
}

/// Shortens a list of `unready` backends so that it fits into one message.
///
/// An oversized message could not be sent. Peers would then keep following the previous list, and exclude backends that
/// have long recovered.
fn cut_to_one_message(mut unready: BTreeSet<String>) -> BTreeSet<String> {
    let mut size = Message::ExcludedBackends(BTreeSet::new()).encode().len();
    unready.retain(|key| {
        // On the wire, each key has a two-byte length prefix.
        size += size_of::<u16>() + key.len();
        size <= MAX_APP_MESSAGE
    });
    unready
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_beyond_one_message_is_cut_to_fit() {
        let all: BTreeSet<_> = (0..5000).map(|port| format!("tcp://10.0.0.1:{port}")).collect();

        let size = Message::ExcludedBackends(cut_to_one_message(all)).encode().len();
        assert!((MAX_APP_MESSAGE - 30..=MAX_APP_MESSAGE).contains(&size), "{size} bytes");
    }

    #[test]
    fn only_followers_use_readiness_and_only_from_the_owner() {
        let owner_readiness = OwnerReadiness {
            reporter: "n2".to_owned(),
            unready: ["tcp://10.0.0.1:80".to_owned()].into(),
        };
        let under =
            |state| owner_readiness.counts(&[([10, 0, 0, 9].into(), state)].into()).is_some();
        let follower = |owner: Option<&str>| VipRole::Follower { owner: owner.map(Into::into) };
        assert!(under(follower(Some("n2"))));
        assert!(!under(follower(Some("n3"))));
        assert!(!under(follower(None)));
        assert!(!under(VipRole::Owner { epoch: 1 }));
        assert!(owner_readiness.counts(&VipRoles::default()).is_none());
    }
}
