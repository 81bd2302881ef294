//! Differential tests of the eBPF programs against a reference model.
//!
//! Each simulated host runs both the real programs and the model. They must agree on every verdict, output frame,
//! counter, event and flow. A mismatch is shrunk and printed with its seed.
//!
//! `KUBE_VIP_MODEL_PACKETS` sets the packet count and `KUBE_VIP_MODEL_SEED` the first seed. `KUBE_VIP_MODEL_SHRINK=0`
//! disables shrinking.

mod compare;
mod generate;
mod reference;

use std::collections::BTreeMap;
use std::env;
use std::io::Write as _;
use std::time::{Duration, Instant};

use kube_vip_common::stats::Reason;

use crate::compare::kernel::Hook;
use crate::compare::run::Rig;
use crate::compare::{kernel, shrink};
use crate::generate::{Sequence, Step};
use crate::reference::packet::{Frame, Ip};

const PACKETS: usize = 300_000;

/// Steps of a sequence.
const STEPS: usize = 250;

/// Counters that this test cannot trigger: failed LRU inserts, missing headroom, local clients, rate limits (no
/// frontend has one) and NAT flow replication.
const UNREACHABLE_REASONS: &[Reason] = &[
    Reason::FlowTableFull,
    Reason::FlowTableGrowing,
    Reason::TagLost,
    Reason::TunnelFailed,
    Reason::NatPortsExhausted,
    Reason::NatClientUnknown,
    Reason::NatUntold,
    Reason::RateLimited,
    Reason::ClientBalanced,
    Reason::ClientRefused,
    Reason::ClientExcluded,
    Reason::ClientUnrecorded,
    Reason::ErrorLimited,
    Reason::RewriteFailed,
];

#[test]
fn frames_are_parsed_and_written_without_loss() {
    for seed in 0..40 {
        for step in Sequence::random(seed, STEPS).steps {
            let (Step::Arrive { frame, .. } | Step::Leave { frame, .. }) = step else { continue };
            let bytes = frame.bytes();
            let Some(parsed) = Frame::parse(&bytes) else {
                assert!(bytes.len() < 22, "only one cut inside its tags is none: {bytes:02x?}");
                continue;
            };
            assert_eq!(parsed.bytes(), bytes);
            for ip in [Ip::parse_v4(&parsed.rest), Ip::parse_v6(&parsed.rest)] {
                assert!(ip.is_none_or(|ip| ip.bytes() == parsed.rest), "{bytes:02x?}");
            }
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{name}={value} is not a number")))
}

/// Prints immediately, bypassing the test runner's output capture.
fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

#[test]
fn programs_match_the_model() {
    compare(Rig::new(&kernel::object(), Hook::Xdp));
}

#[test]
fn the_tc_hook_matches_the_model() {
    compare(Rig::new(&kernel::object(), Hook::Tc));
}

#[test]
fn the_flow_cache_changes_no_result() {
    compare(Rig::new(&kernel::object(), Hook::Tc).with_flow_cache());
}

fn compare(mut rig: Rig) {
    let packets = variable("KUBE_VIP_MODEL_PACKETS").map_or(PACKETS, |packets| packets as usize);
    let first = variable("KUBE_VIP_MODEL_SEED").unwrap_or(1);
    let hook = rig.hook;
    let (start, mut reported) = (Instant::now(), Instant::now());
    let (mut done, mut sequences) = (0, 0);
    let mut reasons: BTreeMap<Reason, u64> = BTreeMap::new();
    let mut verdicts: BTreeMap<&str, u64> = BTreeMap::new();
    while done < packets {
        let seed = first + sequences;
        let sequence = Sequence::random(seed, STEPS);
        let agreement = rig.run(&sequence).unwrap_or_else(|difference| {
            let packets = rig.packets;
            let (sequence, difference) = match variable("KUBE_VIP_MODEL_SHRINK") {
                Some(0) => (sequence, difference),
                _ => shrink::shrink(&mut rig, sequence, difference),
            };
            panic!(
                "model and programs differ in sequence {seed}, after {packets} packets:\n{}",
                shrink::report(&sequence, &difference)
            )
        });
        sequences += 1;
        done += agreement.packets;
        agreement.reasons.iter().for_each(|(r, n)| *reasons.entry(*r).or_default() += n);
        agreement.verdicts.iter().for_each(|(v, n)| *verdicts.entry(v).or_default() += n);
        if reported.elapsed() > Duration::from_secs(10) {
            reported = Instant::now();
            say(&format!("model: {done} of {packets} packets, {:.0?}", start.elapsed()));
        }
    }
    say(&format!(
        "{hook:?}: model and programs agree over {done} packets in {sequences} sequences, {:.1?}",
        start.elapsed()
    ));
    verdicts.iter().for_each(|(verdict, count)| say(&format!("  {count:>9}  {verdict}")));
    for reason in Reason::ALL {
        let count = reasons.get(reason).copied().unwrap_or(0);
        say(&format!("  {count:>9}  {}", reason.name()));
    }
    let missing: Vec<_> = Reason::ALL
        .iter()
        .filter(|reason| !reasons.contains_key(reason) && !UNREACHABLE_REASONS.contains(reason))
        .map(|reason| reason.name())
        .collect();
    // A short run need not cover every counter.
    assert!(missing.is_empty() || packets < PACKETS, "no packet has met {missing:?}");
}
