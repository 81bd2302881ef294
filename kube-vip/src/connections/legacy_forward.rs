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
const BURST_PER_OTHER_DROP: usize = 4;
const MIN_BURST: usize = 64;
const MAX_BURST: usize = 1024;

/// Whether the chain drops a burst. `send_burst` sends at least so many packets, and returns their number. Blocks.
pub(super) fn drops_burst(
    is_ipv4: bool,
    send_burst: impl FnOnce(usize) -> Result<usize>,
) -> Result<bool> {
    let Some(start) = Counters::read(is_ipv4) else {
        return Ok(false);
    };

    thread::sleep(PAUSE);
    let Some(after_pause) = Counters::read(is_ipv4) else {
        return Ok(false);
    };
    let Some(pause) = after_pause.since(&start) else {
        return Ok(false);
    };

    let size = pause.by_chain.saturating_mul(BURST_PER_OTHER_DROP).clamp(MIN_BURST, MAX_BURST);
    let sent = send_burst(size)?;
    let burst = Counters::read(is_ipv4).and_then(|end| end.since(&after_pause));

    Ok(burst.is_some_and(|burst| is_burst_counted(&pause, &burst, sent)))
}

/// Whether the chain has dropped most of the `sent` packets, on top of what it drops during a pause.
fn is_burst_counted(pause: &Drops, burst: &Drops, sent: usize) -> bool {
    const MIN_DROPPED_SHARE: f64 = 0.75;
    // Some of the packets may be those of a Pod with a NetworkPolicy.
    if burst.by_network_policies > 0 {
        return false;
    }

    let others = pause.by_chain as f64 * burst.duration.div_duration_f64(pause.duration);
    let sent = sent as f64;

    // Beyond this, a swing of the other traffic looks like the burst.
    if others > 2.0 * sent {
        return false;
    }
    burst.by_chain as f64 - others >= MIN_DROPPED_SHARE * sent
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
    by_chain: usize,
    by_network_policies: usize,
    duration: Duration,
}

impl Counters {
    fn read(is_ipv4: bool) -> Option<Self> {
        let rules = legacy_drops(is_ipv4).filter(|rules| rules.iter().any(is_catch_all))?;
        Some(Self { rules, time: Instant::now() })
    }

    /// The packets that were dropped since an earlier reading; `None` if rules were added or removed.
    fn since(&self, earlier: &Self) -> Option<Drops> {
        if self.rules.len() != earlier.rules.len() {
            return None;
        }

        let mut drops = Drops { duration: self.time - earlier.time, ..Drops::default() };
        for (new, old) in self.rules.iter().zip(&earlier.rules) {
            let packets = new.packets.saturating_sub(old.packets) as usize;
            if is_managed("", &new.chain) {
                drops.by_network_policies += packets;
            } else if is_catch_all(new) {
                drops.by_chain += packets;
            }
        }
        Some(drops)
    }
}

fn is_catch_all(entry: &LegacyRule) -> bool {
    entry.chain == CHAIN && !entry.rule.selector.is_conditional
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drops(by_chain: usize, milliseconds: u64) -> Drops {
        Drops { by_chain, by_network_policies: 0, duration: Duration::from_millis(milliseconds) }
    }

    #[test]
    fn only_drops_beyond_the_other_traffic_count() {
        assert!(is_burst_counted(&drops(0, 300), &drops(64, 400), 64));
        assert!(is_burst_counted(&drops(30, 300), &drops(160, 400), 120));

        assert!(!is_burst_counted(&drops(0, 300), &drops(8, 400), 64));
        assert!(!is_burst_counted(&drops(30, 300), &drops(130, 1300), 120));
    }

    #[test]
    fn a_flood_is_no_evidence() {
        assert!(!is_burst_counted(&drops(50_000, 300), &drops(60_000, 300), MAX_BURST));
    }
}
