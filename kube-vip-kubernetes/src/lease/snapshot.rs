//! Lease metadata beyond the election record: the object's identity, and which kind of agent wrote it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;

use super::{Record, api};
use crate::objects::Lease;

/// Repeats `renewTime`. Legacy agents copy annotations unchanged, so their first write makes the two differ.
const WRITTEN_AT: &str = "kube-vip.io/written-at";
/// The control plane's addresses that have passed conflict detection.
const VERIFIED: &str = "kube-vip.io/verified-addresses";

/// A Lease as it was read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The first 32 bits of its UID, which distinguish it from a deleted Lease of the same name.
    pub uid: String,
    pub record: Record,
    /// The time since `renewTime`, if the writer's wall clock agrees with ours.
    pub age: Duration,
    /// Go kube-vip or a release without the address registry wrote the record.
    pub is_legacy: bool,
    /// The control plane's addresses that have passed conflict detection.
    pub verified: BTreeSet<IpAddr>,
}

/// Follows the Lease objects of an elector.
pub trait Observer: Send + Sync + 'static {
    /// Called for each version, before any term that follows from it is offered. Watch events may be outdated.
    fn observe(&self, lease: &Snapshot);

    /// Called with the annotations of each version, before [`Self::observe`].
    fn observe_annotations(&self, _annotations: &BTreeMap<String, String>) {}

    /// The value to write as [`Snapshot::verified`]; `None` on a Lease without control-plane addresses.
    fn verified(&self) -> Option<BTreeSet<IpAddr>>;
}

impl Snapshot {
    /// Extracts the election record, a short UID and kube-vip's annotations from a Lease.
    pub(crate) fn of(lease: &Lease) -> Self {
        let record = lease.spec.as_ref().map(api::record).unwrap_or_default();
        let micros_since_renewal = Timestamp::now().as_microsecond().saturating_sub(record.renewed);
        let uid = lease.metadata.uid.as_deref().unwrap_or_default();
        // The control plane's addresses that have passed conflict detection.
        let verified = lease.annotations().get(VERIFIED).map_or("", String::as_str);

        Self {
            // Eight hexadecimal digits suffice to tell this Lease from a deleted one of the same name.
            uid: uid.chars().take(8).collect(),
            age: Duration::from_micros(micros_since_renewal.try_into().unwrap_or(0)),
            // Current agents copy `renewTime` into this annotation with every write. So if the two differ, the last
            // writer was a legacy agent, which updates only `renewTime`.
            is_legacy: lease.annotations().get(WRITTEN_AT) != Some(&record.renewed.to_string()),
            verified: verified.split(',').filter_map(|address| address.parse().ok()).collect(),
            record,
        }
    }
}

/// The annotations to write along with `record`: any addresses that have passed conflict detection, and a copy of
/// `renewTime`.
///
/// Legacy agents do not update that copy, so readers can recognise their writes by the mismatch.
pub(super) fn annotations(
    observer: &dyn Observer,
    record: &Record,
) -> impl Iterator<Item = (String, String)> {
    let verified = observer.verified().map(|addresses| {
        let addresses: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        (VERIFIED.to_owned(), addresses.join(","))
    });
    [(WRITTEN_AT.to_owned(), record.renewed.to_string())].into_iter().chain(verified)
}
