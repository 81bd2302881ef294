//! Reads the clock that the eBPF programs use for lease deadlines.

use std::fs;
use std::sync::OnceLock;

/// `CLOCK_BOOTTIME` in nanoseconds, as `bpf_ktime_get_boot_ns` returns it. eBPF ignores time namespaces
/// (`time_namespaces(7)`, Linux 5.6), so their offset is subtracted.
pub fn boot_time() -> u64 {
    static OFFSET: OnceLock<i64> = OnceLock::new();

    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel fills the struct; this clock exists since Linux 2.6.39.
    unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
    // Both fields are narrower on 32-bit targets.
    let in_namespace = time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64;

    // The agent never changes its time namespace, so the offset is cached.
    let offset = OFFSET.get_or_init(|| {
        // The file is missing on kernels without time namespaces.
        parse_offset(&fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default())
    });
    in_namespace.wrapping_add_signed(offset.wrapping_neg())
}

/// Parses the boot time offset in `/proc/self/timens_offsets`, in nanoseconds. It is 0 if there is none.
fn parse_offset(text: &str) -> i64 {
    text.lines().find_map(parse_boottime_line).unwrap_or(0)
}

fn parse_boottime_line(line: &str) -> Option<i64> {
    let words: Vec<_> = line.split_whitespace().collect();
    let ["boottime", seconds, nanoseconds] = words[..] else { return None };

    let seconds: i64 = seconds.parse().ok()?;
    let nanoseconds: i64 = nanoseconds.parse().ok()?;
    seconds.checked_mul(1_000_000_000)?.checked_add(nanoseconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_read_as_the_kernel_writes_them() {
        for (text, nanoseconds) in [
            (
                "monotonic           0         0\nboottime      1000000         7\n",
                1_000_000_000_000_007,
            ),
            ("monotonic          -5         0\nboottime           -2 500000000\n", -1_500_000_000),
            ("", 0),
            ("boottime 1\n", 0),
            ("boottime x y\n", 0),
        ] {
            assert_eq!(parse_offset(text), nanoseconds, "{text:?}");
        }
    }

    #[test]
    fn time_advances() {
        let first = boot_time();
        assert!(boot_time() >= first && first > 0);
    }
}
