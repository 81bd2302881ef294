//! Reads this process's resource usage from `proc(5)`.

use std::fs;

/// Clock ticks per second in `/proc` on all supported architectures (include/uapi/asm-generic/param.h).
const USER_HZ: f64 = 100.0;

/// Resource usage of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Usage {
    /// Seconds of CPU time, in user space and in the kernel.
    pub cpu: f64,
    /// Bytes of memory that are resident.
    pub resident: u64,
    /// Bytes of address space.
    pub virtual_memory: u64,
    /// Open file descriptors.
    pub open_files: u64,
    /// Limit on open file descriptors.
    pub most_files: u64,
    /// Start time in seconds since the Unix epoch.
    pub started: f64,
}

/// Reads the current resource usage. Unavailable values are zero.
pub(crate) fn usage() -> Usage {
    let open_files = open_files();
    let [stat, status, limits, system] =
        ["/proc/self/stat", "/proc/self/status", "/proc/self/limits", "/proc/stat"]
            .map(|path| fs::read_to_string(path).unwrap_or_default());
    Usage { open_files, ..parse(&stat, &status, &limits, &system) }
}

/// Counts this process's open file descriptors.
///
/// It avoids listing them where the kernel allows that: each VIP has a descriptor, and listing 10,000 of them would
/// delay a handover.
fn open_files() -> u64 {
    const DIRECTORY: &str = "/proc/self/fd";

    // Since Linux 6.2, the size is the number of descriptors (`fs/proc/fd.c`, `proc_fd_getattr`).
    let size = fs::metadata(DIRECTORY).map_or(0, |directory| directory.len());
    if size > 0 {
        return size;
    }

    // One descriptor reads the directory.
    let entries = fs::read_dir(DIRECTORY).map_or(0, Iterator::count);
    entries.saturating_sub(1) as u64
}

/// Extracts the resource usage from the contents of `/proc/self/stat`, `/proc/self/status`, `/proc/self/limits` and
/// `/proc/stat` (`system`). The caller fills in `open_files`.
fn parse(stat: &str, status: &str, limits: &str, system: &str) -> Usage {
    // The positions, counted from 1, of fields in `/proc/self/stat`.
    const USER_TIME: usize = 14;
    const SYSTEM_TIME: usize = 15;
    const START_TIME: usize = 22;

    let open_file_limit = number_after(limits, "Max open files");
    Usage {
        cpu: seconds(stat, USER_TIME) + seconds(stat, SYSTEM_TIME),
        resident: number_after(status, "VmRSS:") * 1024,
        virtual_memory: number_after(status, "VmSize:") * 1024,
        open_files: 0,
        most_files: open_file_limit,
        started: number_after(system, "btime") as f64 + seconds(stat, START_TIME),
    }
}

/// Reads a time from `/proc/self/stat`, and converts it from clock ticks to seconds. `field` is numbered as in
/// `proc(5)`.
fn seconds(stat: &str, field: usize) -> f64 {
    const FIRST_FIELD_AFTER_NAME: usize = 3;

    // The second field is the program's name in parentheses and may hold anything.
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let word = after_name.split_whitespace().nth(field - FIRST_FIELD_AFTER_NAME);
    let ticks = word.and_then(|word| word.parse::<f64>().ok());
    ticks.unwrap_or_default() / USER_HZ
}

/// The first number on the line that begins with `name`.
fn number_after(text: &str, name: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
    line.split_whitespace().next().and_then(|word| word.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    #[test]
    fn usage_is_parsed_from_proc_files() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 900 0 0 0 120 34 0 0 20 0 5 0 6000 1 2 3";
        let status = "Name:\tx\nVmSize:\t  2048 kB\nVmRSS:\t    12 kB\n";
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files  1024  4096  files\n";
        let usage = parse(stat, status, limits, "cpu 1\nbtime 1700000000\n");
        let expected = Usage {
            cpu: 1.54,
            resident: 12 << 10,
            virtual_memory: 2 << 20,
            open_files: 0,
            most_files: 1024,
            started: 1_700_000_060.0,
        };
        assert_eq!(usage, expected);
    }

    #[test]
    fn usage_of_the_current_process_is_plausible() {
        let usage = usage();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64();
        assert!((1 << 20..1 << 34).contains(&usage.resident), "{usage:?}");
        assert!(usage.virtual_memory >= usage.resident && usage.open_files > 2, "{usage:?}");
        assert!((now - 3600.0..now + 2.0).contains(&usage.started), "{usage:?}, it is {now}");
    }
}
