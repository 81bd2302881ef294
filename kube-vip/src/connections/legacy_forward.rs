//! Finds out whether the `FORWARD` chain of legacy iptables drops test packets.
//!
//! Legacy rules cannot be traced, and their counters include all other traffic. So the counters are read around a pause
//! as well as around a burst of test packets, and only the difference counts.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::linux::netfilter::{LegacyRule, legacy_drops};
use crate::sources::firewall::is_managed;

pub(super) const CHAIN: &str = "FORWARD";

const PAUSE: Duration = Duration::from_millis(300);

/// A burst must stand out from the variation of the other traffic.
const BURST_PER_BACKGROUND_DROP: usize = 4;
const MIN_BURST: usize = 64;
const MAX_BURST: usize = 1024;

/// Whether the `FORWARD` chain drops a burst of test packets. Blocks.
///
/// It first measures how many packets of other traffic the chain drops during a pause, and then sends a burst that is
/// large enough to stand out. `send_burst` must send at least the given number of packets, and return how many it has
/// sent.
pub(super) fn drops_burst(
    is_ipv4: bool,
    send_burst: impl FnOnce(usize) -> Result<usize>,
) -> Result<bool> {
    let Some(before_pause) = Counters::read(is_ipv4) else { return Ok(false) };
    thread::sleep(PAUSE);
    let Some(before_burst) = Counters::read(is_ipv4) else { return Ok(false) };
    let Some(background) = before_burst.drops_since(&before_pause) else { return Ok(false) };

    let sent = send_burst(burst_size(&background))?;
    let Some(after_burst) = Counters::read(is_ipv4) else { return Ok(false) };
    let Some(during_burst) = after_burst.drops_since(&before_burst) else { return Ok(false) };

    Ok(is_burst_dropped(&background, &during_burst, sent))
}

/// Returns how many test packets to send. The burst must be several times larger than the `background`, which is the
/// other traffic that the chain's drop-all rules have dropped.
fn burst_size(background: &Drops) -> usize {
    background.by_catch_all.saturating_mul(BURST_PER_BACKGROUND_DROP).clamp(MIN_BURST, MAX_BURST)
}

/// Whether a firewall chain's catch-all rules, which apply to every packet, have dropped most of the `sent` test
/// packets.
///
/// `background` has the drops of a period without test packets, and `during_burst` those while they were sent.
fn is_burst_dropped(background: &Drops, during_burst: &Drops, sent: usize) -> bool {
    const MIN_DROPPED_SHARE: f64 = 0.75;

    // A NetworkPolicy may have dropped the test packets on purpose, so the chain cannot be blamed.
    if during_burst.by_network_policies > 0 {
        return false;
    }

    let duration_ratio = during_burst.duration.div_duration_f64(background.duration);
    let expected_background = background.by_catch_all as f64 * duration_ratio;
    let sent = sent as f64;

    // With this much other traffic, its random variation could be mistaken for the burst.
    if expected_background > 2.0 * sent {
        return false;
    }
    during_burst.by_catch_all as f64 - expected_background >= MIN_DROPPED_SHARE * sent
}

/// The rules that drop, at one moment.
struct Counters {
    rules: Vec<LegacyRule>,
    time: Instant,
}

/// The packets that were dropped between two readings.
#[derive(Default)]
struct Drops {
    /// By the chain's policy, or by one of its rules for all packets.
    by_catch_all: usize,
    by_network_policies: usize,
    duration: Duration,
}

impl Counters {
    /// Reads the packet counters of the legacy iptables rules that drop or reject.
    ///
    /// Returns `None` unless `FORWARD` has a policy or rule that drops all packets, since only such a rule can be
    /// blamed.
    fn read(is_ipv4: bool) -> Option<Self> {
        let rules = legacy_drops(is_ipv4).filter(|rules| rules.iter().any(is_catch_all))?;
        Some(Self { rules, time: Instant::now() })
    }

    /// Counts the packets that were dropped since an `earlier` reading: by NetworkPolicies, and by the rules or the
    /// policy that drop everything in `FORWARD`. Returns `None` if the number of rules has changed.
    fn drops_since(&self, earlier: &Self) -> Option<Drops> {
        if self.rules.len() != earlier.rules.len() {
            return None;
        }

        let mut drops = Drops { duration: self.time - earlier.time, ..Drops::default() };
        for (new, old) in self.rules.iter().zip(&earlier.rules) {
            let packets = new.packets.saturating_sub(old.packets) as usize;
            if is_network_plugin_chain(&new.chain) {
                drops.by_network_policies += packets;
            } else if is_catch_all(new) {
                drops.by_catch_all += packets;
            }
        }
        Some(drops)
    }
}

/// Whether a chain is managed by a network plugin, a service proxy or kube-vip. Such a chain is assumed to drop packets
/// only for NetworkPolicies.
fn is_network_plugin_chain(chain: &str) -> bool {
    // Legacy iptables has only the standard tables, so the chain's name alone decides.
    let table = "";
    is_managed(table, chain)
}

/// Whether a rule, or the policy, applies to all packets that come this far in `FORWARD`.
fn is_catch_all(entry: &LegacyRule) -> bool {
    entry.chain == CHAIN && !entry.rule.selector.is_conditional
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drops(by_catch_all: usize, milliseconds: u64) -> Drops {
        Drops {
            by_catch_all,
            by_network_policies: 0,
            duration: Duration::from_millis(milliseconds),
        }
    }

    #[test]
    fn only_drops_beyond_the_other_traffic_count() {
        assert!(is_burst_dropped(&drops(0, 300), &drops(64, 400), 64));
        assert!(is_burst_dropped(&drops(30, 300), &drops(160, 400), 120));

        assert!(!is_burst_dropped(&drops(0, 300), &drops(8, 400), 64));
        assert!(!is_burst_dropped(&drops(30, 300), &drops(130, 1300), 120));
    }

    #[test]
    fn a_flood_is_no_evidence() {
        assert!(!is_burst_dropped(&drops(50_000, 300), &drops(60_000, 300), MAX_BURST));
    }
}
