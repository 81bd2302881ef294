//! Fuzzing entry point for the Raft log file.

use openraft::EntryPayload;

use super::log::State;
use super::record;
use crate::cluster::{Cluster, NodeId};

const NODE: NodeId = 1;

/// Fuzz target for the state on disk: the Raft log file. It first decodes the raw input. A fuzzer cannot guess
/// checksums, so it then encodes each line as a record, and checks that decoding, replaying and compacting lose
/// nothing.
pub fn state(bytes: &[u8]) {
    if let Ok((_, valid_length)) = record::decode(bytes) {
        let valid_prefix = &bytes[..valid_length];
        assert_eq!(record::decode(valid_prefix).map(|(_, length)| length), Ok(valid_length));
    }

    // A record's payload must not end with a zero byte, because that marks a write that a crash has interrupted.
    let lines = bytes.split(|byte| *byte == b'\n');
    let lines: Vec<&[u8]> =
        lines.filter(|line| line.last().is_some_and(|byte| *byte != 0)).collect();
    let mut file = Vec::new();
    for (number, line) in (0..).zip(&lines) {
        file.extend(record::encode(number, line));
    }

    let (payloads, valid_length) = record::decode(&file).expect("encoded records decode");
    assert_eq!((&payloads, valid_length), (&lines, file.len()));

    if let Ok(log) = State::replay(&payloads, NODE) {
        check_compaction(&log);
        check_commands(&log);
    }
}

/// Asserts that compacting the log and replaying the result gives the same log.
fn check_compaction(log: &State) {
    let compacted = log.payloads(NODE);
    let compacted: Vec<&[u8]> = compacted.iter().map(Vec::as_slice).collect();
    let replayed = State::replay(&compacted, NODE).expect("a compacted log replays");
    assert_eq!(format!("{replayed:?}"), format!("{log:?}"));
}

/// Applies the log's commands to an empty cluster. Asserts that a refused command changes nothing, and that each
/// assignment is for a known VIP and has an epoch that has been issued.
fn check_commands(log: &State) {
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
