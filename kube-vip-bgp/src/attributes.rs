//! User-configurable BGP path attributes.

use std::fmt;
use std::str::FromStr;

/// The attributes of a route other than origin, AS path and next hop.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Attributes {
    /// Sorted and deduplicated.
    pub communities: Vec<Community>,
    /// `LOCAL_PREF`; only routers of the same AS get it (RFC 4271 §5.1.5).
    pub local_pref: Option<u32>,
    /// `MULTI_EXIT_DISC`.
    pub med: Option<u32>,
}

impl Attributes {
    /// Combines two sets of route attributes. The result has the communities of both; for other attributes, `self`
    /// takes precedence over `other`.
    #[must_use]
    pub fn over(&self, other: &Self) -> Self {
        Self {
            communities: sorted([&self.communities[..], &other.communities].concat()),
            local_pref: self.local_pref.or(other.local_pref),
            med: self.med.or(other.med),
        }
    }
}

/// A tag on a route, for routers' policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Community {
    /// RFC 1997.
    Standard(u16, u16),
    /// RFC 8092.
    Large(u32, u32, u32),
}

/// IANA's "BGP Well-known Communities", in the spelling of routers' configurations.
const WELL_KNOWN: [(&str, Community); 7] = [
    ("graceful-shutdown", Community::GRACEFUL_SHUTDOWN),
    ("blackhole", Community::Standard(0xffff, 666)),
    ("no-export", Community::Standard(0xffff, 0xff01)),
    ("no-advertise", Community::Standard(0xffff, 0xff02)),
    ("no-export-subconfed", Community::Standard(0xffff, 0xff03)),
    ("local-as", Community::Standard(0xffff, 0xff03)),
    ("no-peer", Community::Standard(0xffff, 0xff04)),
];

impl Community {
    /// Asks routers to prefer any other path (RFC 8326).
    pub const GRACEFUL_SHUTDOWN: Self = Self::Standard(0xffff, 0);

    /// Maximum communities per list. Two full lists leave space for routes in a 4096-byte message.
    pub const MOST: usize = 64;

    /// Parses a comma- or whitespace-separated list of communities, and returns it sorted and without duplicates. Fails
    /// if one is invalid, or if there are more than [`Self::MOST`].
    pub fn list(text: &str) -> Result<Vec<Self>, String> {
        let words =
            text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty());
        let parsed = words.map(str::parse).collect::<Result<Vec<Self>, String>>()?;

        let communities = sorted(parsed);
        if communities.len() > Self::MOST {
            return Err(format!(
                "too many communities: {} (maximum {})",
                communities.len(),
                Self::MOST
            ));
        }
        Ok(communities)
    }
}

/// Sorts communities and removes duplicates.
fn sorted(mut communities: Vec<Community>) -> Vec<Community> {
    communities.sort_unstable();
    communities.dedup();
    communities
}

impl FromStr for Community {
    type Err = String;

    /// Parses a well-known name such as `no-export`, in any case and with `-` or `_`, or a numeric community.
    fn from_str(text: &str) -> Result<Self, String> {
        const MAX_QUOTED_CHARS: usize = 40;

        let normalized = text.to_ascii_lowercase().replace('_', "-");
        if let Some((_, community)) = WELL_KNOWN.iter().find(|(name, _)| *name == normalized) {
            return Ok(*community);
        }

        parse_numeric(&normalized).ok_or_else(|| {
            let shown: String = text.chars().take(MAX_QUOTED_CHARS).collect();
            format!(
                "invalid BGP community {shown:?}: expected e.g. 65000:100 (each part up to \
                 65535), 65000:1:100 or no-export"
            )
        })
    }
}

/// Parses a standard community such as `65000:100`, or a large one such as `65000:1:100`.
fn parse_numeric(text: &str) -> Option<Community> {
    // MetalLB writes large communities with this prefix.
    let parts = text.strip_prefix("large:").unwrap_or(text).split(':');
    let numbers: Vec<u32> = parts.map(|part| part.parse().ok()).collect::<Option<_>>()?;
    match numbers[..] {
        [high, low] => Some(Community::Standard(high.try_into().ok()?, low.try_into().ok()?)),
        [global, first, second] => Some(Community::Large(global, first, second)),
        _ => None,
    }
}

impl fmt::Display for Community {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((name, _)) = WELL_KNOWN.iter().find(|(_, known)| known == self) {
            return f.write_str(name);
        }

        match self {
            Self::Standard(high, low) => write!(f, "{high}:{low}"),
            Self::Large(global, first, second) => write!(f, "{global}:{first}:{second}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn communities_are_read_in_every_usual_spelling() {
        let read = Community::list(" NO_EXPORT, large:4200000000:1:2 65000:7,,65535:65281\n1:2:3");
        let shown: Vec<String> = read.unwrap().iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["65000:7", "no-export", "1:2:3", "4200000000:1:2"]);
    }

    #[test]
    fn a_bad_community_is_named() {
        for bad in ["65536:1", "1", "1:2:3:4", "1:x", "no-exprot", "-1:2"] {
            let error = Community::list(&format!("1:1 {bad}")).unwrap_err();
            assert!(error.starts_with(&format!("invalid BGP community {bad:?}")), "{error}");
        }
        let many: Vec<String> = (0..65).map(|it| format!("1:{it}")).collect();
        assert_eq!(
            Community::list(&many.join(",")).unwrap_err(),
            "too many communities: 65 (maximum 64)"
        );
    }
}
