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

/// The file that records in which bpffs mount the instance has its pins.
fn record_path(instance: &str) -> PathBuf {
    run_dir().join(format!("{instance}.bpffs"))
}

/// The device number that identifies the bpffs mount in which the instance last had pins.
fn recorded_file_system(instance: &str) -> Option<u64> {
    fs::read_to_string(record_path(instance)).ok()?.trim().parse().ok()
}

/// Writes the device number of the visible bpffs mount to a file in the run directory. From that, a later agent can
/// tell that another mount hides this instance's pins.
pub(crate) fn write_record(instance: &str) {
    let Some(device) = Pins::device() else { return };
    let path = record_path(instance);
    if let Err(error) = overwrite(&path, &format!("{device}\n")) {
        debug!(path = %path.display(), %error, "failed to record the bpffs device");
    }
}

fn overwrite(path: &Path, text: &str) -> io::Result<()> {
    let mut file = run_dir::open(path)?;
    file.write_all(text.as_bytes())?;
    file.set_len(text.len() as u64)
}

/// Removes the file that records in which bpffs mount the instance has its pins. Call this after unpinning.
///
/// The file stays if it names another mount than the visible one, because the pins in that mount still exist.
pub(crate) fn remove_record(instance: &str) {
    let visible_file_system = Pins::device();
    if recorded_file_system(instance) == visible_file_system {
        let _ = fs::remove_file(record_path(instance));
    }
}

/// Returns an error message if an earlier agent's programs are still attached to one of these interfaces, but another
/// mount at `/sys/fs/bpf` hides their pins. The instance cannot attach its own programs then.
pub(crate) async fn find(instance: &str, mut ifindexes: impl Iterator<Item = u32>) -> Option<&str> {
    // A bpffs mount is identified by the device number of its file system (`st_dev`).
    let earlier_file_system = recorded_file_system(instance)?;
    let visible_file_system = Pins::device();
    if visible_file_system == Some(earlier_file_system) {
        return None;
    }

    let with_xdp = netlink::links_with_xdp().await.ok()?;
    let is_any_occupied =
        ifindexes.any(|ifindex| has_hidden_program(ifindex, with_xdp.contains(&ifindex)));
    is_any_occupied.then_some(REASON)
}

/// Whether an interface has an XDP or TCX egress program for which no pin is visible in bpffs.
fn has_hidden_program(ifindex: u32, has_xdp: bool) -> bool {
    let visible = Pins::attached_programs(TCX_EGRESS, ifindex);
    let is_ingress = false;
    let at_tcx = sys::tcx_programs(ifindex, is_ingress).unwrap_or_default();

    let has_hidden_xdp = has_xdp && !Pins::has_xdp_link(ifindex);
    has_hidden_xdp || at_tcx.iter().any(|id| !visible.contains(id))
}
