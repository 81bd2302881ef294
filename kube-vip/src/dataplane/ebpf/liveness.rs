//! Whether an agent minds an instance's programs. A container has files and processes of its own, the maps are the
//! host's: the agent moves the clock in them.

use std::fs;
use std::os::fd::AsFd as _;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use aya::maps::{Array, Map, MapData};
use kube_vip_common::clock::{Clock, SILENCE};

use super::clock::seconds;
use super::pins::{Pins, entries};
use super::sys::map_info;

/// Where nobody is seen to have the clock, one that lives moves it within this time.
const LOOK: Duration = Duration::from_millis(2500);

/// Between two looks.
const PACE: Duration = Duration::from_millis(50);

/// An agent that lives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Living {
    /// Its process, where that can be seen from here.
    pub pid: Option<u32>,
}

/// The agent that minds the programs of an instance. Takes two seconds where there was one a moment ago.
pub fn living(instance: &str) -> Option<Living> {
    Pins::of(instance)?;
    let places = entries(&Pins::all().join(instance));
    places.iter().find_map(|place| minded(&place.join("CLOCK")))
}

fn minded(clock: &Path) -> Option<Living> {
    let data = MapData::from_pin(clock).ok()?;
    let id = map_info(data.fd().as_fd(), "CLOCK").ok()?.id;
    let clock: Array<_, Clock> = Map::Array(data).try_into().ok()?;
    let read = || clock.get(&0, 0).ok().map(|clock| clock.seconds);
    let first = read()?;
    if seconds().saturating_sub(first) >= SILENCE {
        return None;
    }
    if let Some(pid) = holder(id) {
        return Some(Living { pid: Some(pid) });
    }
    let until = Instant::now() + LOOK;
    while Instant::now() < until {
        if read()? != first {
            return Some(Living { pid: None });
        }
        sleep(PACE);
    }
    None
}

/// The process that has the map with this number open, but for this one.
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
