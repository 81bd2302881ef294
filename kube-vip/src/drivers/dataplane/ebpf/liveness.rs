//! Detects a running agent by its updates to `CLOCK`. Unlike lock files and processes, pinned maps are visible across
//! containers.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use aya::maps::{Array, Map, MapData};
use kube_vip_common::clock::{AGENT_TIMEOUT_SECONDS, Clock};

use super::clock::seconds;
use super::pins::{Pins, entries};
use super::sys::map_info;

/// A running agent updates the clock within this time.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(2500);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunningAgent {
    /// `None` if the process is not visible from this PID namespace.
    pub pid: Option<u32>,
}

/// Finds the instance's running agent, if it has one. A running agent regularly updates the pinned map `CLOCK`. Blocks
/// for 2.5 s if the agent has just exited.
pub(crate) fn living(instance: &str) -> Option<RunningAgent> {
    if !Pins::is_bpffs_mounted() {
        return None;
    }

    // The agent may be of another release, so search the instance's directories of all map layout versions.
    let instance_directory = Pins::all().join(instance);
    let directories = entries(&instance_directory);
    directories.iter().find_map(|directory| find_clock_writer(&directory.join("CLOCK")))
}

/// Finds the running agent that updates the `CLOCK` map pinned at `pin`, which is its heartbeat. If the clock is recent
/// but no visible process has the map open, blocks for up to [`HEARTBEAT_TIMEOUT`] to see whether it ticks.
fn find_clock_writer(pin: &Path) -> Option<RunningAgent> {
    let map = MapData::from_pin(pin).ok()?;
    let clock_map_id = map_info(map.fd().as_fd(), "CLOCK").ok()?.id;
    let clock: Array<_, Clock> = Map::Array(map).try_into().ok()?;

    let last_heartbeat = read_heartbeat(&clock)?;
    if seconds().saturating_sub(last_heartbeat) >= AGENT_TIMEOUT_SECONDS {
        return None;
    }

    if let Some(pid) = find_process_with_map(clock_map_id) {
        return Some(RunningAgent { pid: Some(pid) });
    }

    // The agent may be in another PID namespace, or have just exited. Only a tick of the clock tells which.
    let deadline = Instant::now() + HEARTBEAT_TIMEOUT;
    while Instant::now() < deadline {
        if read_heartbeat(&clock)? != last_heartbeat {
            return Some(RunningAgent { pid: None });
        }
        sleep(POLL_INTERVAL);
    }
    None
}

/// The time of the agent's last update of `CLOCK`, in seconds since boot.
fn read_heartbeat(clock: &Array<MapData, Clock>) -> Option<u32> {
    Some(clock.get(&0, 0).ok()?.seconds)
}

/// The PID of another process that has the eBPF map with this id open.
fn find_process_with_map(map_id: u32) -> Option<u32> {
    for entry in fs::read_dir("/proc").ok()?.flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
            continue;
        };
        if pid != std::process::id() && has_map_open(pid, map_id) {
            return Some(pid);
        }
    }
    None
}

fn has_map_open(pid: u32, map_id: u32) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    descriptors.flatten().any(|descriptor| map_id_of(pid, &descriptor) == Some(map_id))
}

/// The id of the eBPF map to which an entry of `/proc/<pid>/fd` refers; `None` if it refers to something else.
fn map_id_of(pid: u32, descriptor: &fs::DirEntry) -> Option<u32> {
    let target = fs::read_link(descriptor.path()).ok()?;
    if !target.to_str()?.contains("bpf-map") {
        return None;
    }

    let path = format!("/proc/{pid}/fdinfo/{}", descriptor.file_name().to_str()?);
    let info = fs::read_to_string(path).ok()?;

    // Linux writes this line in `bpf_map_show_fdinfo` (kernel/bpf/syscall.c).
    let id = info.lines().find_map(|line| line.strip_prefix("map_id:"))?;
    id.trim().parse().ok()
}
