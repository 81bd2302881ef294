//! Parses `loadBalancerSourceRanges` with kube-proxy's semantics.

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use crate::text::quote;

/// Parses a Service's `loadBalancerSourceRanges`. Returns the allowed client networks (`None` if unrestricted) and an
/// error for each invalid entry.
///
/// An address family without a range is unrestricted, unless an entry is invalid and so may have been meant for that
/// family. The API server normally rejects invalid entries.
pub(super) fn read(words: &[String]) -> (Option<Vec<IpNet>>, Vec<String>) {
    if words.is_empty() {
        return (None, Vec::new());
    }

    let mut ranges = Vec::new();
    let mut errors = Vec::new();
    for word in words {
        match word.trim().parse::<IpNet>() {
            Ok(range) => ranges.push(range.trunc()),
            Err(_) => errors.push(format!(
                "invalid CIDR {} in loadBalancerSourceRanges; it matches no clients",
                quote(word)
            )),
        }
    }

    // The default networks are `0.0.0.0/0` and `::/0`.
    if errors.is_empty() {
        if !ranges.iter().any(|range| range.addr().is_ipv4()) {
            ranges.push(IpNet::V4(Ipv4Net::default()));
        }
        if !ranges.iter().any(|range| range.addr().is_ipv6()) {
            ranges.push(IpNet::V6(Ipv6Net::default()));
        }
    }
    (Some(ranges), errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ip_version_without_ranges_is_open_unless_a_range_is_invalid() {
        for (words, expected, errors) in [
            (&["10.1.2.3/8", " 192.0.2.0/24 "][..], &["10.0.0.0/8", "192.0.2.0/24", "::/0"][..], 0),
            (&["fd00::/8"], &["fd00::/8", "0.0.0.0/0"], 0),
            (&["10.0.0.0/8", "fd00::/8"], &["10.0.0.0/8", "fd00::/8"], 0),
            (&["10.0.0.0/8", "fd00::/129"], &["10.0.0.0/8"], 1),
            (&["10.0.0.1", ""], &[], 2),
        ] {
            let words: Vec<String> = words.iter().map(ToString::to_string).collect();
            let (ranges, lines) = read(&words);
            let ranges: Vec<String> = ranges.unwrap().iter().map(ToString::to_string).collect();
            assert_eq!(
                (ranges, lines.len()),
                (expected.iter().map(ToString::to_string).collect(), errors)
            );
        }
        assert_eq!(read(&[]), (None, Vec::new()));
    }
}
