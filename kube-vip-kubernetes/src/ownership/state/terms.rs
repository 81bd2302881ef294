//! Tracks this node's tenure of each Lease as its terms begin, are extended and end.

use std::collections::BTreeSet;
use std::io;

use super::{Claim, Kernel, Ownership, Tenure, log_failure};
use crate::lease::{LeaseName, Term};
use crate::ownership::claimer::is_from_predecessor;
use crate::ownership::registry::Registry;

impl<K: Kernel> Ownership<K> {
    /// Applies a `term` (an epoch and a deadline) that this node has obtained by acquiring or renewing the Lease with
    /// this `uid`. Returns whether the address registry must be updated, because the node has newly become the holder
    /// or has resumed renewing.
    pub fn offer(&mut self, lease: &LeaseName, uid: &str, term: Term) -> bool {
        // While the Lease went unrenewed, another node may have removed its entries from the registry.
        let was_unrenewed = std::mem::take(&mut self.state_mut(lease).is_unrenewed);
        self.is_registry_outdated |= was_unrenewed;
        self.apply_term(lease, uid, term) || was_unrenewed
    }

    /// Applies a `term` (an epoch and a deadline) that this node has given itself, because it cannot renew or acquire
    /// the Lease while the API server is unreachable. Returns whether it has newly become the Lease's holder.
    ///
    /// A new holder inherits the addresses that `registry`, the last known text of the address registry, lists for this
    /// Lease. With `None` there is no registry, and it takes all of the Lease's addresses.
    pub fn keep(
        &mut self,
        lease: &LeaseName,
        uid: &str,
        term: Term,
        registry: Option<&str>,
    ) -> bool {
        self.expire_terms(lease);
        self.state_mut(lease).is_unrenewed = true;

        // With the same epoch, the term extends this node's current period as the holder (its tenure).
        if let Some(tenure) = self.tenure(lease)
            && tenure.term.epoch == term.epoch
        {
            // This is false, unless the tenure has expired since the check above.
            let is_new = self.apply_term(lease, &tenure.uid.clone(), term);
            // If the API server failed right after this node won the Lease, its addresses are still to be inherited.
            if let Some(text) = registry {
                self.inherit_from_predecessor(lease, text);
            }
            return is_new;
        }

        self.take_over_without_api(lease, uid, term, registry)
    }

    /// Makes this node the holder of a Lease that it has taken over without the API server. Returns whether it now
    /// holds the Lease.
    ///
    /// It serves the addresses that `registry`, the last known text of the address registry, lists for the Lease.
    /// Without a registry, it serves all assigned ones. `uid` is empty if the Lease's UID is unknown.
    fn take_over_without_api(
        &mut self,
        lease: &LeaseName,
        uid: &str,
        term: Term,
        registry: Option<&str>,
    ) -> bool {
        let entry = registry.and_then(|text| Registry::latest_entry(text, lease));
        // Without the Lease's UID, the registry's entry supplies it.
        let uid = match &entry {
            Some(entry) if uid.is_empty() => entry.uid.as_str(),
            _ => uid,
        };
        self.apply_term(lease, uid, term);

        let state = self.state_mut(lease);
        // `apply_term` has just stored the tenure.
        let Some(tenure) = state.tenure.clone() else { return false };
        let addresses = match entry {
            Some(entry) => entry.addresses,
            // The registry lists nothing for this Lease, and new addresses must be recorded before they are used.
            None if registry.is_some() => BTreeSet::new(),
            None => state.assigned.iter().copied().collect(),
        };

        // Serve the addresses as if the registry had accepted this claim, and write it once the API server is back.
        // `commit` ignores both flags.
        let lease = lease.clone();
        self.commit(&Claim {
            lease,
            tenure,
            is_recorded: false,
            may_inherit_addresses: true,
            addresses,
        });
        self.is_registry_outdated = true;
        true
    }

    /// Lets this node serve the addresses that `registry` lists for the Lease's previous holder. That needs this node
    /// to hold the Lease, and to have written no entry of its own yet.
    ///
    /// This covers an API server that fails after this node has won the Lease, but before it has written the address
    /// registry.
    fn inherit_from_predecessor(&mut self, lease: &LeaseName, registry: &str) {
        let state = self.state_mut(lease);
        if state.is_recorded() {
            return;
        }
        let Some(tenure) = state.tenure.clone() else { return };
        let Some(entry) = Registry::latest_entry(registry, lease) else { return };

        let claim = Claim {
            lease: lease.clone(),
            tenure,
            is_recorded: false,
            may_inherit_addresses: state.may_inherit_addresses,
            addresses: entry.addresses.clone(),
        };
        // The entry must be the direct predecessor's, and known to be recent. `commit` then makes the kernel answer for
        // its addresses.
        if is_from_predecessor(&entry, &claim) {
            self.commit(&claim);
            self.is_registry_outdated = true;
        }
    }

    /// Applies a `term`: the epoch and deadline from one acquisition or renewal of a Lease. Consecutive terms with the
    /// same UID and epoch form a tenure. Returns whether this term starts a new one.
    fn apply_term(&mut self, lease: &LeaseName, uid: &str, term: Term) -> bool {
        self.expire_terms(lease);
        // The ID is used only if a new tenure starts. It is drawn here because `state` borrows `self` below.
        self.last_tenure_id += 1;
        let id = self.last_tenure_id;
        let now = self.now();

        let state = self.state_mut(lease);
        let continued_tenure = state
            .tenure
            .as_mut()
            .filter(|tenure| tenure.uid == uid && tenure.term.epoch == term.epoch);
        let Some(tenure) = continued_tenure else {
            state.tenure = Some(Tenure { id, since: now, uid: uid.to_owned(), term });
            return true;
        };
        tenure.term = term;

        // If the address registry names this tenure, extend both its recorded copy and the kernel's deadlines.
        if state.is_recorded() {
            state.tenure_in_registry.clone_from(&state.tenure);
            let answered_addresses = state.served.clone();
            self.extend_deadlines(&answered_addresses, term);
        }
        false
    }

    /// Stops answering for the addresses of a Lease, and forgets that this node holds it.
    ///
    /// # Errors
    ///
    /// The kernel still answers for some address, so the Lease must not be released.
    pub fn withdraw(&mut self, lease: &LeaseName) -> io::Result<()> {
        self.revoke_all(lease)?;
        self.state_mut(lease).tenure = None;
        Ok(())
    }

    /// Forgets that this node holds the Lease if its term has ended, and stops serving its addresses at their deadline.
    ///
    /// That deadline belongs to the tenure that the address registry names. After the Lease has been recreated, that
    /// can be an earlier tenure than the current one.
    pub(super) fn expire_terms(&mut self, lease: &LeaseName) {
        let now = self.now();
        let state = self.state_mut(lease);
        state.tenure.take_if(|tenure| tenure.term.until <= now);
        if state.tenure_in_registry.as_ref().is_some_and(|tenure| tenure.term.until <= now) {
            log_failure(self.revoke_all(lease));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::time::Duration;

    use super::*;
    use crate::lease::Timing;
    use crate::ownership::Shared;

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 7));

    struct OpenFence;

    impl Kernel for OpenFence {
        fn now(&self) -> Duration {
            Duration::ZERO
        }

        fn offer(&mut self, _: &IpAddr, _: Term) -> io::Result<()> {
            Ok(())
        }

        fn withdraw(&mut self, _: &IpAddr) -> io::Result<()> {
            Ok(())
        }
    }

    /// Whether a node answers that has won epoch 3 of a Lease from a peer, and then loses the API server.
    fn answers_after_handover(registry: &str) -> bool {
        let shared = Shared::new(OpenFence, Timing::default());
        let mut ownership = shared.lock();
        let lease = LeaseName::new("kubevip-web", None, "default").unwrap();
        ownership.assign(ADDRESS, Some((&lease, &BTreeSet::new())));
        ownership.state_mut(&lease).may_inherit_addresses = true;

        let term = Term { epoch: 3, until: Duration::from_secs(15) };
        ownership.offer(&lease, "5f3a9c01", term);
        assert!(ownership.grants().is_empty());

        ownership.keep(&lease, "5f3a9c01", term, Some(registry));
        ownership.grants().contains_key(&ADDRESS)
    }

    #[test]
    fn an_unrecorded_holder_inherits_only_from_its_predecessor() {
        assert!(answers_after_handover("default/kubevip-web 5f3a9c01 2 15 10.0.0.7"));
        assert!(answers_after_handover("default/kubevip-web 5f3a9c01 2 15 10.0.0.7 n1/default"));

        assert!(!answers_after_handover("default/kubevip-web 5f3a9c01 1 15 10.0.0.7"));
        assert!(!answers_after_handover("default/kubevip-web 00aa11bb 2 15 10.0.0.7"));
        assert!(!answers_after_handover("default/kubevip-dns 5f3a9c01 2 15 10.0.0.7"));
    }
}
