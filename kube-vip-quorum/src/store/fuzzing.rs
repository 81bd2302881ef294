//! Fuzzing entry point for the Raft log file.

use openraft::EntryPayload;

use super::log::State;
use super::record;
use crate::cluster::{Cluster, NodeId};

const NODE: NodeId = 1;

/// Decodes the input as a log file, then replays its lines as records, since a fuzzer cannot guess checksums.
pub fn state(bytes: &[u8]) {
    if let Ok((_, whole)) = record::decode(bytes) {
        assert_eq!(record::decode(&bytes[..whole]).map(|(_, whole)| whole), Ok(whole));
    }

    let lines = bytes.split(|byte| *byte == b'\n');
    let lines: Vec<&[u8]> =
        lines.filter(|line| line.last().is_some_and(|byte| *byte != 0)).collect();
    let file: Vec<u8> =
        (0..).zip(&lines).flat_map(|(number, line)| record::encode(number, line)).collect();
    let (payloads, whole) = record::decode(&file).expect("encoded records decode");
    assert_eq!((&payloads, whole), (&lines, file.len()));

    if let Ok(state) = State::replay(&payloads, NODE) {
        let shorter = state.payloads(NODE);
        let shorter: Vec<&[u8]> = shorter.iter().map(Vec::as_slice).collect();
        let again = State::replay(&shorter, NODE).expect("a compacted log replays");
        assert_eq!(format!("{again:?}"), format!("{state:?}"));
        apply(&state);
    }
}

fn apply(log: &State) {
    let mut cluster = Cluster::default();
    for entry in log.entries() {
        let EntryPayload::Normal(command) = &entry.payload else { continue };
        let before = cluster.clone();
        if cluster.apply(command).is_err() {
            assert_eq!(cluster, before);
        }
        for (vip, assignment) in &cluster.assignments {
            assert!(cluster.vips.contains_key(vip) && assignment.epoch <= cluster.epoch);
        }
    }
}
