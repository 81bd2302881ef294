//! Detects a previous agent's programs whose pins are hidden by another mount at `/sys/fs/bpf`.
//!
//! They stay attached, and opening or identifying them needs `CAP_SYS_ADMIN`. So the run directory records the file
//! system in which each instance has pins.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::PathBuf;

use tracing::debug;

use super::pins::{Pins, TCX_EGRESS};
use super::sys;
use crate::linux::{netlink, run_dir};

const REASON: &str = "a second mount at /sys/fs/bpf hides the programs of an earlier agent, which are still \
 attached; unmount it and restart the agent";

fn record(instance: &str) -> PathBuf {
    run_dir().join(format!("{instance}.bpffs"))
}

fn recorded(instance: &str) -> Option<u64> {
    fs::read_to_string(record(instance)).ok()?.trim().parse().ok()
}

/// Records that the instance has pins in the file system that is visible now.
pub(crate) fn write_record(instance: &str) {
    let Some(device) = Pins::device() else { return };
    let text = format!("{device}\n");
    let write = |mut file: File| {
        file.write_all(text.as_bytes()).and_then(|()| file.set_len(text.len() as u64))
    };
    if let Err(error) = run_dir::open(&record(instance)).and_then(write) {
        debug!(path = %record(instance).display(), %error, "failed to record the bpffs device");
    }
}

/// Removes the record after unpinning, unless it refers to a hidden mount.
pub(crate) fn remove_record(instance: &str) {
    if recorded(instance) == Pins::device() {
        let _ = fs::remove_file(record(instance));
    }
}

/// Why the instance cannot attach programs, if hidden ones hold one of these interfaces.
pub(crate) async fn find(instance: &str, mut ifindexes: impl Iterator<Item = u32>) -> Option<&str> {
    if recorded(instance).is_none_or(|device| Some(device) == Pins::device()) {
        return None;
    }
    let with_xdp = netlink::links_with_xdp().await.ok()?;
    let is_unexplained = |ifindex| {
        let visible = Pins::attached_programs(TCX_EGRESS, ifindex);
        let at_tcx = sys::tcx_programs(ifindex, false).unwrap_or_default();
        with_xdp.contains(&ifindex) && !Pins::has_xdp_link(ifindex)
            || at_tcx.iter().any(|it| !visible.contains(it))
    };
    ifindexes.any(is_unexplained).then_some(REASON)
}
