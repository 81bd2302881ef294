//! What has to be granted so that the kernel programs run, in the words of a manifest.

use super::cgroup::root;
use super::pins::Pins;
use crate::host::capabilities::missing_for_programs;
use crate::manifest::capabilities::FOR_PROGRAMS;

/// Nothing where no right is missing.
pub(crate) fn find() -> Option<String> {
    missing_for_programs()?;
    Some(say(Pins::are_possible(), root::find(None).is_ok()))
}

fn say(bpffs: bool, cgroup: bool) -> String {
    let mut text = format!(
        "grant the capabilities {} (in a manifest: securityContext.capabilities.add)",
        FOR_PROGRAMS.join(" and ")
    );
    let paths = [
        (bpffs, "/sys/fs/bpf at the same path (programs outlive the container)"),
        (cgroup, "/sys/fs/cgroup at /host/cgroup (processes of the host reach the VIPs)"),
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
    fn only_what_is_missing_is_asked_for() {
        let of_old = say(false, false);
        for part in
            ["BPF and PERFMON", "securityContext", "hostPath", "/sys/fs/bpf", "/sys/fs/cgroup"]
        {
            assert!(of_old.contains(part), "{of_old}");
        }
        assert!(!say(true, true).contains("hostPath"));
        assert!(!say(true, false).contains("/sys/fs/bpf"));
    }
}
