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
pub struct RunningAgent {
    /// `None` if the process is not visible from this PID namespace.
    pub pid: Option<u32>,
}

/// Finds the instance's running agent. Blocks for 2.5 s if one has just exited.
pub fn living(instance: &str) -> Option<RunningAgent> {
    Pins::of(instance)?;
    let places = entries(&Pins::all().join(instance));
    places.iter().find_map(|place| find_clock_writer(&place.join("CLOCK")))
}

fn find_clock_writer(clock: &Path) -> Option<RunningAgent> {
    let data = MapData::from_pin(clock).ok()?;
    let id = map_info(data.fd().as_fd(), "CLOCK").ok()?.id;
    let clock: Array<_, Clock> = Map::Array(data).try_into().ok()?;
    let read = || clock.get(&0, 0).ok().map(|clock| clock.seconds);
    let first = read()?;
    if seconds().saturating_sub(first) >= AGENT_TIMEOUT_SECONDS {
        return None;
    }
    if let Some(pid) = holder(id) {
        return Some(RunningAgent { pid: Some(pid) });
    }
    let until = Instant::now() + HEARTBEAT_TIMEOUT;
    while Instant::now() < until {
        if read()? != first {
            return Some(RunningAgent { pid: None });
        }
        sleep(POLL_INTERVAL);
    }
    None
}

/// The PID of another process that has the map with this id open.
fn holder(map: u32) -> Option<u32> {
    let processes = fs::read_dir("/proc").ok()?.filter_map(Result::ok);
    let others = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    others.filter(|pid| *pid != std::process::id()).find(|pid| has_open(*pid, map))
}

fn has_open(pid: u32, map: u32) -> bool {
    let is_it = |file: fs::DirEntry| {
        let to = fs::read_link(file.path()).ok()?;
        to.to_str()?.contains("bpf-map").then_some(())?;
        let info = format!("/proc/{pid}/fdinfo/{}", file.file_name().to_str()?);
        let info = fs::read_to_string(info).ok()?;
        // Linux kernel/bpf/syscall.c, bpf_map_show_fdinfo.
        let id = info.lines().find_map(|line| line.strip_prefix("map_id:"))?;
        (id.trim().parse() == Ok(map)).then_some(())
    };
    let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
    files.filter_map(Result::ok).any(|file| is_it(file).is_some())
}
