//! The fuzzing entry point for address pool definitions.

use kube_vip_types::pools::{Family, Pool};

/// Addresses checked from each end of a pool.
const SAMPLE_SIZE: usize = 300;

/// Parses `bytes` as a pool, and checks its invariants.
pub fn pool(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = super::policy::check_pools(&[("a".into(), text.to_string())].into());
    let _ = text.parse::<super::policy::Selector>();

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
            let mut all = first.iter().chain(&last);
            assert!(all.all(|address| pool.contains(*address) && Family::of(*address) == family));
            assert_eq!(first.is_empty(), last.is_empty());
        }
    }
}
