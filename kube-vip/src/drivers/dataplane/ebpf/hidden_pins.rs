//! Detects a previous agent's programs whose pins are hidden by another mount at `/sys/fs/bpf`.
//!
//! They stay attached, and opening or identifying them needs `CAP_SYS_ADMIN`. So the run directory records the file
//! system in which each instance has pins.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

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
    let path = record(instance);
    if let Err(error) = overwrite(&path, &format!("{device}\n")) {
        debug!(path = %path.display(), %error, "failed to record the bpffs device");
    }
}

fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = run_dir::open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

/// Removes the record after unpinning, unless it refers to a hidden mount.
pub(crate) fn remove_record(instance: &str) {
    if recorded(instance) == Pins::device() {
        let _ = fs::remove_file(record(instance));
    }
}

/// Why the instance cannot attach programs, if hidden ones hold one of these interfaces.
pub(crate) async fn find(instance: &str, mut ifindexes: impl Iterator<Item = u32>) -> Option<&str> {
    let device = recorded(instance)?;
    if Pins::device() == Some(device) {
        return None;
    }

    let with_xdp = netlink::links_with_xdp().await.ok()?;
    let is_held = ifindexes.any(|ifindex| has_hidden_program(ifindex, with_xdp.contains(&ifindex)));
    is_held.then_some(REASON)
}

/// Whether an interface has a program that no visible pin explains.
fn has_hidden_program(ifindex: u32, has_xdp: bool) -> bool {
    let visible = Pins::attached_programs(TCX_EGRESS, ifindex);
    let is_ingress = false;
    let at_tcx = sys::tcx_programs(ifindex, is_ingress).unwrap_or_default();

    let has_hidden_xdp = has_xdp && !Pins::has_xdp_link(ifindex);
    has_hidden_xdp || at_tcx.iter().any(|id| !visible.contains(id))
}
