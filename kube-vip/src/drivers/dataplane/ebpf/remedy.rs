//! Describes the capabilities and mounts that a manifest must add to enable eBPF.

use super::cgroup::root;
use super::pins::Pins;
use crate::linux::capabilities::missing_for_ebpf;
use crate::manifest::capabilities::FOR_PROGRAMS;

/// Returns the advice; `None` if no capability is missing.
pub(crate) fn find() -> Option<String> {
    missing_for_ebpf()?;
    Some(advice(Pins::is_bpffs_mounted(), root::find(None).is_ok()))
}

fn advice(bpffs: bool, cgroup: bool) -> String {
    let mut text = format!(
        "grant the capabilities {} (in a manifest: securityContext.capabilities.add)",
        FOR_PROGRAMS.join(" and ")
    );
    let paths = [
        (bpffs, "/sys/fs/bpf at the same path (so that programs outlive the container)"),
        (cgroup, "/sys/fs/cgroup at /host/cgroup (so that host processes can reach the VIPs)"),
    ];
    let paths: Vec<_> = paths.iter().filter(|(there, _)| !there).map(|(_, path)| *path).collect();
    if !paths.is_empty() {
        text += &format!(", and mount as hostPath: {}", paths.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_lists_only_missing_capabilities() {
        let of_old = advice(false, false);
        for part in
            ["BPF and PERFMON", "securityContext", "hostPath", "/sys/fs/bpf", "/sys/fs/cgroup"]
        {
            assert!(of_old.contains(part), "{of_old}");
        }
        assert!(!advice(true, true).contains("hostPath"));
        assert!(!advice(true, false).contains("/sys/fs/bpf"));
    }
}
