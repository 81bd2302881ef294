//! Times the connections that carry no packets, so that their records end when conntrack's would.
//!
//! The agent counts steps in a record's [`IDLE_STEPS`], and the programs clear them with the next segment.

use std::path::Path;

use kube_vip_common::flow::{self, BACKEND_DONE, CLIENT_DONE, IDLE_STEPS, UNACKNOWLEDGED};

use super::FlowTable;
use crate::drivers::dataplane::ebpf::records::ip_version::{self, Version};
use crate::drivers::dataplane::ebpf::sys::SysError;
use crate::drivers::dataplane::sysctl::parameters;

const STEPS_PER_TIMEOUT: u32 = 8;

/// The first step only marks a record, and the second may follow at once.
const TIMED_OUT_STEPS: u32 = STEPS_PER_TIMEOUT + 2;

const IDLE_STEPS_SHIFT: u32 = IDLE_STEPS.trailing_zeros();

/// In seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    open: u32,
    half_closed: u32,
    /// The backend has closed, and the client has not answered.
    unacknowledged: u32,
}

/// The time between two passes over a table, in `CLOCK` seconds.
#[derive(Clone, Copy)]
pub(super) struct Interval {
    pub(super) from: u32,
    pub(super) to: u32,
}

impl Timeouts {
    /// Those of `nf_conntrack_proto_tcp.c`, but with kube-proxy's hour for a half-closed connection.
    pub(super) const DEFAULT: Self =
        Self { open: 5 * 24 * 60 * 60, half_closed: 60 * 60, unacknowledged: 120 };

    /// Reads this host's conntrack timeouts for TCP, which apply to connections through a service proxy such as
    /// kube-proxy. An unreadable value gets its default.
    pub(super) fn of_conntrack() -> Self {
        Self {
            open: read_conntrack_timeout("established").unwrap_or(Self::DEFAULT.open),
            half_closed: read_conntrack_timeout("close_wait").unwrap_or(Self::DEFAULT.half_closed),
            // The backend has sent a FIN, and the client nothing since. Conntrack calls that state `fin_wait`.
            unacknowledged: read_conntrack_timeout("fin_wait")
                .unwrap_or(Self::DEFAULT.unacknowledged),
        }
    }

    /// The timeout for a TCP connection with these record flags, which show the sides that have closed it.
    fn timeout_seconds(self, flags: u16) -> u32 {
        if flags & UNACKNOWLEDGED != 0 {
            self.unacknowledged
        } else if flags & (CLIENT_DONE | BACKEND_DONE) != 0 {
            self.half_closed
        } else {
            self.open
        }
    }

    /// Returns a TCP flow record's `flags` with the time in `interval` added to the connection's idle time.
    ///
    /// A few bits of the flags count that time in steps, each a fixed fraction of the connection's timeout. The eBPF
    /// programs clear the count whenever a segment arrives.
    fn advance(self, flags: u16, interval: Interval) -> u16 {
        // Count the step boundaries that the interval crosses. Dividing its length would round every short interval to
        // 0.
        let step_seconds = self.timeout_seconds(flags).div_ceil(STEPS_PER_TIMEOUT).max(1);
        let passed_steps =
            (interval.to / step_seconds).saturating_sub(interval.from / step_seconds);
        let idle_steps = match counted_idle_steps(flags) {
            // The record has had a segment at an unknown time in the interval, so it gets one step at most.
            0 => passed_steps.min(1),
            counted => counted.saturating_add(passed_steps).min(TIMED_OUT_STEPS),
        };

        let other_flags = flags & !IDLE_STEPS;
        other_flags | ((idle_steps as u16) << IDLE_STEPS_SHIFT)
    }
}

/// Reads conntrack's timeout for a TCP `state`, in seconds.
fn read_conntrack_timeout(state: &str) -> Option<u32> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_{state}");
    parameters::read(Path::new(&path))?.parse().ok()
}

/// Whether the connection with these record flags has been idle for longer than its timeout. Four bits of the flags
/// count its idle time, in steps of an eighth of that timeout.
pub(super) fn has_timed_out(flags: u16) -> bool {
    counted_idle_steps(flags) >= TIMED_OUT_STEPS
}

/// Extracts a connection's idle time from its record flags, in steps of an eighth of its timeout.
fn counted_idle_steps(flags: u16) -> u32 {
    u32::from(flags & IDLE_STEPS) >> IDLE_STEPS_SHIFT
}

/// Adds `interval` to the idle time of all open connections in `table`. That time is kept coarsely in each record's
/// flags, so only the records whose flags change are written.
pub(super) fn add_idle_time<V: Version>(
    table: &FlowTable,
    timeouts: Timeouts,
    interval: Interval,
) -> Result<(), SysError> {
    let changing = table.filter(|key: &V::Tuple, record: &V::Endpoint| {
        let flags = V::flags(record);
        let is_open = !ip_version::flow::<V>(key).is_udp() && !flow::is_over(flags);
        is_open && timeouts.advance(flags, interval) != flags
    })?;

    for (key, record) in changing {
        // Skip a record that a segment has changed since it was read.
        if table.lookup(&key)? == Some(record) {
            let flags = timeouts.advance(V::flags(&record), interval);
            table.replace(&key, &V::with_flags(&record, flags))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds after which a record times out, if its last segment comes at `start`.
    fn lifetime(mut flags: u16, start: u32, pause: u32) -> u32 {
        let mut now = start - start % pause;
        while !has_timed_out(flags) {
            flags = Timeouts::DEFAULT.advance(flags, Interval { from: now, to: now + pause });
            now += pause;
        }
        now - start
    }

    #[test]
    fn a_record_outlives_its_timeout_by_a_quarter_at_most() {
        for (flags, timeout) in [
            (0, 432_000),
            (CLIENT_DONE, 3600),
            (BACKEND_DONE, 3600),
            (BACKEND_DONE | UNACKNOWLEDGED, 120),
        ] {
            for pause in [1, 10, 47] {
                for start in (0..timeout).step_by(timeout as usize / 13) {
                    let lifetime = lifetime(flags, start, pause);
                    let limit = timeout + timeout / 4 + 2 * pause;
                    assert!((timeout..=limit).contains(&lifetime), "{flags:#x}: {lifetime} s");
                }
            }
        }
    }

    #[test]
    fn a_long_pause_of_the_agent_only_marks_a_record() {
        let flags = Timeouts::DEFAULT.advance(CLIENT_DONE, Interval { from: 0, to: 1_000_000 });
        assert!(!has_timed_out(flags));
        assert_eq!(flags & !IDLE_STEPS, CLIENT_DONE);
    }
}
