//! Runs every fuzzing entry point briefly on random input, and checks that each has a target in `fuzz/`.

use std::fs;
use std::path::{Path, PathBuf};

use kube_vip::fuzzing::ENTRIES;
use proptest::prelude::*;
use proptest::sample::{Index, select};

/// Loads an entry point's seed corpus.
fn seeds(name: &str) -> Vec<Vec<u8>> {
    let corpus = fuzz().join("corpus").join(name);
    let files = fs::read_dir(&corpus).unwrap_or_else(|_| panic!("{}", corpus.display()));
    let mut files: Vec<PathBuf> = files.map(|file| file.expect("a name").path()).collect();
    // Sort for a reproducible order.
    files.sort_unstable();
    let mut seeds: Vec<_> = files.iter().map(|file| fs::read(file).expect("a file")).collect();
    if name == "config" {
        seeds.push(kube_vip_config::file::SAMPLE.as_bytes().to_vec());
    }
    seeds
}

fn fuzz() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../fuzz")
}

/// A seed with some bytes changed and its end cut off.
fn near(seeds: Vec<Vec<u8>>) -> impl Strategy<Value = Vec<u8>> {
    let changes = proptest::collection::vec((any::<Index>(), any::<u8>()), 0..6);
    (select(seeds), changes, any::<Index>(), any::<bool>()).prop_map(
        |(mut bytes, changes, end, cut)| {
            for (at, value) in changes {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
            if cut {
                bytes.truncate(end.index(bytes.len()));
            }
            bytes
        },
    )
}

#[test]
fn fuzz_entry_points_never_panic_on_random_input() {
    for (name, entry) in ENTRIES {
        let any = proptest::collection::vec(any::<u8>(), 0..300);
        let seeds = seeds(name);
        seeds.iter().for_each(|seed| entry(seed));
        let bytes = prop_oneof![any, near(seeds)];
        proptest!(ProptestConfig::with_cases(2000), |(bytes in bytes)| entry(&bytes));
    }
}

#[test]
fn every_entry_has_its_fuzz_target() {
    let manifest = fs::read_to_string(fuzz().join("Cargo.toml")).expect("fuzz/Cargo.toml");
    let mut targets: Vec<_> = manifest
        .lines()
        .filter_map(|line| Some(line.strip_prefix("name = \"")?.trim_end_matches('"')))
        .filter(|name| *name != "kube-vip-fuzz")
        .collect();
    targets.sort_unstable();
    let mut names: Vec<_> = ENTRIES.iter().map(|(name, _)| *name).collect();
    names.sort_unstable();
    assert_eq!(targets, names);
    for name in names {
        let target = fs::read_to_string(fuzz().join(format!("fuzz_targets/{name}.rs")));
        assert!(target.expect("its file").contains(&format!("fuzzing::{name}(")));
    }
}
