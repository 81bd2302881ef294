//! Compares a received advertisement with this router's own.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::{Advertisement, Version};

/// How another router with the same ID differs from this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("uses the same id for unrelated addresses; give each group its own id")]
    OtherGroup,
    #[error("has a different password, so both hosts can become master; set the same one")]
    Password,
    #[error("uses version {0}; set the same version")]
    Version(u8),
    #[error("has an interval of {0:?}; version 2 needs the same one on all hosts")]
    Interval(Duration),
    #[error("advertises a different address list; configure the same VIPs")]
    Addresses,
    #[error("computes checksums differently; set `pseudoHeader: {0}`")]
    PseudoHeader(bool),
}

impl Mismatch {
    /// The most serious difference between the two advertisements, if any.
    pub fn between(own: &Advertisement, other: &Advertisement) -> Option<Self> {
        let ours = BTreeSet::from_iter(&own.addresses);
        let theirs = BTreeSet::from_iter(&other.addresses);

        if !theirs.is_empty() && ours.is_disjoint(&theirs) {
            Some(Self::OtherGroup)
        } else if own.password != other.password {
            Some(Self::Password)
        } else if own.version != other.version {
            Some(Self::Version(other.version as u8))
        } else if own.version == Version::V2 && own.interval != other.interval {
            Some(Self::Interval(other.interval))
        } else if ours != theirs {
            Some(Self::Addresses)
        } else if own.pseudo_header != other.pseudo_header {
            Some(Self::PseudoHeader(other.pseudo_header))
        } else {
            None
        }
    }

    /// Whether to discard the advertisement. RFC 3768 §7.1 discards more, which leaves two masters.
    pub fn is_fatal(self) -> bool {
        matches!(self, Self::OtherGroup | Self::Password)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::advertisement::tests::version_2;

    #[test]
    fn only_other_groups_and_wrong_passwords_are_discarded() {
        let is_fatal = |change: fn(&mut Advertisement)| {
            let mut other = version_2();
            change(&mut other);
            Mismatch::between(&version_2(), &other).map(Mismatch::is_fatal)
        };
        assert_eq!(is_fatal(|it| it.priority = 7), None);
        assert_eq!(is_fatal(|it| it.password = None), Some(true));
        assert_eq!(is_fatal(|it| it.addresses[0] = [10, 0, 0, 9].into()), Some(true));
        assert_eq!(is_fatal(|it| it.addresses.push([10, 0, 0, 9].into())), Some(false));
        assert_eq!(is_fatal(|it| it.interval *= 2), Some(false));
    }
}
