//! Finds out what keeps this process from loading eBPF programs, and what would allow it.

use super::cgroup::root;
use super::pins::Pins;
use crate::linux::capabilities::{FORBIDDEN, is_in_user_namespace, missing_for_ebpf};
use crate::linux::locked_memory;
use crate::manifest::capabilities::FOR_PROGRAMS;

/// Adds the likely cause to the error of a failed load.
pub(crate) fn explain(error: String) -> String {
    if is_in_user_namespace() {
        return "the kernel allows no eBPF in a user namespace, such as an unprivileged container"
            .into();
    }
    if let Some(missing) = missing_for_ebpf() {
        return missing.into();
    }

    // aya passes some errors on only as text.
    let is_denied = error.contains("(os error 1)") || error.contains("(os error 13)");
    match locked_memory::binding_limit() {
        _ if !is_denied => error,
        Some(bytes) => {
            format!("locked memory is limited to {} KiB (RLIMIT_MEMLOCK): {error}", bytes >> 10)
        }
        None => format!("{FORBIDDEN}: {error}"),
    }
}

/// Returns the advice; `None` if no privilege is missing.
pub(crate) fn find() -> Option<String> {
    if is_in_user_namespace() {
        return Some("run the agent on the host, in a VM or in a privileged container".into());
    }
    if missing_for_ebpf().is_some() {
        return Some(advice(Pins::is_bpffs_mounted(), root::find(None).is_ok()));
    }

    locked_memory::binding_limit()?;
    let advice = "grant the capability SYS_RESOURCE (in a manifest: securityContext.capabilities.add), \
                  or use Linux 5.11 or newer";
    Some(advice.into())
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
