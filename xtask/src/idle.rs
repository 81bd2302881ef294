//! Measures idle CPU time and available memory.

use std::fs;
use std::time::{Duration, Instant};

/// Sampling interval.
const WINDOW: Duration = Duration::from_secs(1);

/// Samples CPU idle time from `/proc/stat`.
#[derive(Debug)]
pub(crate) struct Idle {
    at: Instant,
    times: Times,
    share: f64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Times {
    idle: u64,
    all: u64,
}

impl Idle {
    pub(crate) fn watch() -> Self {
        Self { at: Instant::now(), times: Times::read(), share: 1.0 }
    }

    /// The idle fraction of CPU time in the last interval, from 0 to 1.
    #[expect(clippy::cast_precision_loss, reason = "an approximate ratio")]
    pub(crate) fn share(&mut self) -> f64 {
        if self.at.elapsed() >= WINDOW {
            let now = Times::read();
            let idle = now.idle.saturating_sub(self.times.idle);
            let all = now.all.saturating_sub(self.times.all);
            self.share = if all == 0 { 0.0 } else { idle as f64 / all as f64 };
            (self.at, self.times) = (Instant::now(), now);
        }
        self.share
    }
}

impl Times {
    fn read() -> Self {
        let own = fs::read_to_string("/proc/self/stat").unwrap_or_default();
        let all = fs::read_to_string("/proc/stat").unwrap_or_default();
        Self::parse(&all, niceness(&own) > 0).unwrap_or_default()
    }

    /// Parses `cpu user nice system idle iowait irq softirq steal guest guest_nice`. Nice time counts as idle, unless
    /// this process is niced too.
    fn parse(text: &str, is_niced: bool) -> Option<Self> {
        let numbers = text.lines().next()?.strip_prefix("cpu ")?.split_whitespace();
        let numbers: Vec<u64> = numbers.map_while(|word| word.parse().ok()).take(8).collect();
        let nice = if is_niced { 0 } else { *numbers.get(1)? };
        Some(Self { idle: nice + numbers.get(3)? + numbers.get(4)?, all: numbers.iter().sum() })
    }
}

/// The nice value in a `/proc/PID/stat` line.
fn niceness(stat: &str) -> i32 {
    let fields = stat.rsplit_once(')').map(|(_, rest)| rest.split_whitespace());
    fields.and_then(|mut it| it.nth(16)?.parse().ok()).unwrap_or_default()
}

/// `MemAvailable` in bytes.
pub(crate) fn free_memory() -> u64 {
    let text = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let kilobytes = line.and_then(|it| it.trim().trim_end_matches(" kB").parse::<u64>().ok());
    kilobytes.map_or(u64::MAX, |it| it * 1024)
}

#[cfg(test)]
mod tests {
    use super::{Times, niceness};

    #[test]
    fn iowait_is_idle_and_guest_time_counts_once() {
        let text = "cpu  10 20 30 400 50 6 7 8 9 9\ncpu0 1 2 3 4 5 6 7 8 9 9\n";
        assert_eq!(Times::parse(text, true), Some(Times { idle: 450, all: 531 }));
        assert_eq!(Times::parse(text, false), Some(Times { idle: 470, all: 531 }));
        assert_eq!(Times::parse("intr 1", false), None);
        assert_eq!(niceness("1 (a) b) S 4 5 6 7 8 9 10 11 12 13 14 15 16 17 20 5 1"), 5);
    }
}
