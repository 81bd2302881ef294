//! The address registry's content, format 1: a revision, then one line per claim.
//!
//! ```text
//! revision 17
//! default/kubevip-web 5f3a9c01 2 15 10.0.0.7,fd00::7 node-1/default
//! ```
//!
//! The fields are the Lease, the start of its UID, its `leaseTransitions` and duration, the addresses, and the
//! claimant. A released claim has no claimant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

pub use kube_vip_types::store::REGISTRY;

use super::{ANNOTATION, address_list};
use crate::lease::LeaseName;
use crate::survey::Claim;

/// Kubernetes allows 256 KiB of annotations (`TotalAnnotationSizeLimitB`).
pub(super) const MAX_BYTES: usize = 255 * 1024;
/// Bounds the work for a corrupt registry; eight installations at their limit have this many.
const MAX_ADDRESSES: usize = 8 * 16_384;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Registry {
    /// Makes every write a change: the API server keeps the `resourceVersion` of an unchanged object.
    pub(super) revision: u64,
    pub(super) entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) lease: LeaseName,
    pub(super) uid: String,
    pub(super) epoch: u64,
    pub(super) seconds: u64,
    pub(super) addresses: BTreeSet<IpAddr>,
    /// `None` once released. The entry then only shows that the addresses have been checked for legacy owners.
    pub(super) claimant: Option<String>,
}

impl Registry {
    /// Parses the address registry: a line `revision N`, and a line for each entry. Invalid lines
    /// are skipped, because a manual edit must not stop all failovers.
    pub(super) fn parse(text: &str) -> Self {
        let revision =
            text.lines().find_map(|line| line.trim().strip_prefix("revision ")?.parse().ok());
        // All lines share this budget, and each uses up part of it.
        let mut address_budget = MAX_ADDRESSES;
        let entries =
            text.lines().filter_map(|line| Entry::parse(line.trim(), &mut address_budget));
        Self { revision: revision.unwrap_or(0), entries: entries.collect() }
    }

    /// Finds the entry of a Lease's most recent holder in the registry's `text`: an unreleased one
    /// if there is any, and then the highest epoch. Parses no other Lease's line.
    pub(super) fn latest_entry(text: &str, lease: &LeaseName) -> Option<Entry> {
        let prefix = format!("{lease} ");
        // All lines share this budget, and each uses up part of it.
        let mut address_budget = MAX_ADDRESSES;
        let lines = text.lines().map(str::trim).filter(|line| line.starts_with(&prefix));
        let entries = lines.filter_map(|line| Entry::parse(line, &mut address_budget));
        entries.max_by_key(|entry| (entry.claimant.is_some(), entry.epoch))
    }
}

/// The entries in the annotations of a registry.
pub fn claims(annotations: &BTreeMap<String, String>) -> Vec<Claim> {
    let Some(text) = annotations.get(ANNOTATION) else { return Vec::new() };

    let mut claims = Vec::new();
    for Entry { lease, addresses, uid, epoch, .. } in Registry::parse(text).entries {
        claims.push(Claim { lease, addresses, uid, epoch });
    }
    claims
}

/// Parses the address registry from its Lease's `annotations`, and returns the entries that agents other than
/// `own_claimant` have written and not released.
pub fn claims_of_others(annotations: &BTreeMap<String, String>, own_claimant: &str) -> Vec<Claim> {
    let Some(text) = annotations.get(ANNOTATION) else { return Vec::new() };
    let own_name = single_line_name(own_claimant);

    let mut claims = Vec::new();
    for Entry { lease, addresses, uid, epoch, claimant, .. } in Registry::parse(text).entries {
        if claimant.is_some_and(|name| name != own_name) {
            claims.push(Claim { lease, addresses, uid, epoch });
        }
    }
    claims
}

/// A claimant's name as it stands in the registry, where it must fit on one line.
pub(super) fn single_line_name(claimant: &str) -> String {
    claimant.trim().escape_default().to_string()
}

impl Entry {
    /// Parses a registry line `LEASE UID EPOCH SECONDS ADDRESSES [CLAIMANT]`; `None` if it is invalid. Each address is
    /// deducted from `address_budget`, and a line that exceeds it is invalid.
    fn parse(line: &str, address_budget: &mut usize) -> Option<Self> {
        let mut fields = line.splitn(6, ' ');
        Some(Self {
            // There is no default namespace, so the name must include one.
            lease: LeaseName::new(
                fields.next()?,
                /* pod_namespace */ None,
                /* default */ "",
            )
            .ok()?,
            uid: fields.next()?.to_owned(),
            epoch: fields.next()?.parse().ok()?,
            seconds: fields.next()?.parse().ok()?,
            addresses: address_list::decode(fields.next()?, address_budget)?,
            claimant: fields.next().map(str::to_owned),
        })
    }
}

impl fmt::Display for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {}", self.revision)?;
        for Entry { lease, uid, epoch, seconds, addresses, claimant } in &self.entries {
            write!(f, "\n{lease} {uid} {epoch} {seconds} {}", address_list::encode(addresses))?;
            if let Some(claimant) = claimant {
                write!(f, " {claimant}")?;
            }
        }
        Ok(())
    }
}

/// Fuzzing entry: whatever was parsed survives a write.
#[cfg(feature = "testing")]
pub fn registry(bytes: &[u8]) {
    let parsed = Registry::parse(&String::from_utf8_lossy(bytes));
    assert_eq!(Registry::parse(&parsed.to_string()), parsed);
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMAT_1: &str = "revision 17\n\
        default/kubevip-web 5f3a9c01 2 15 10.0.0.7,fd00::7 node-1/default\n\
        kube-system/plndr-svcs-lock 00aa11bb 0 5 10.0.0.8-10.0.0.10";

    #[test]
    fn format_1_is_stable() {
        let registry = Registry::parse(FORMAT_1);
        let claims: Vec<_> = registry
            .entries
            .iter()
            .map(|it| (it.claimant.as_deref(), it.addresses.len()))
            .collect();
        assert_eq!(claims, [(Some("node-1/default"), 2), (None, 3)]);
        assert_eq!(registry.to_string(), FORMAT_1);
    }

    #[test]
    fn an_edit_keeps_the_valid_lines() {
        let edited = FORMAT_1.replace('\n', " \r\n\r\n# a note\r\n  ");
        assert_eq!(Registry::parse(&edited), Registry::parse(FORMAT_1));
    }
}
