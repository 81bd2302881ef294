//! The fuzzing entry point for address pool definitions.

use kube_vip_types::pools::{Family, Pool};

/// Addresses checked from each end of a pool.
const SAMPLE_SIZE: usize = 300;

/// Fuzz target. Parses `bytes` as a pool, and checks that its addresses are ordered, belong to it, and have the
/// requested IP family. An error must be a single line.
pub fn pool(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    // These two parsers only have to return without a panic.
    let _ = super::policy::check_pools(&[("a".into(), text.to_string())].into());
    let _ = text.parse::<super::policy::Selector>();

    // `skips_ends` excludes the first and last address of IPv4 CIDRs.
    for skips_ends in [false, true] {
        let pool = match Pool::read(&text, skips_ends) {
            Ok(pool) => pool,
            Err(why) => {
                assert!(!why.contains('\n'), "{why}");
                continue;
            }
        };

        for family in [Family::V4, Family::V6] {
            let first: Vec<_> = pool.addresses(family).take(SAMPLE_SIZE).collect();
            let last: Vec<_> = pool.addresses(family).rev().take(SAMPLE_SIZE).collect();
            assert!(first.is_sorted_by(|a, b| a < b) && last.is_sorted_by(|a, b| a > b));
            let mut sample = first.iter().chain(&last);
            assert!(
                sample.all(|address| pool.contains(*address) && Family::of(*address) == family)
            );
            assert_eq!(first.is_empty(), last.is_empty());
        }
    }
}
