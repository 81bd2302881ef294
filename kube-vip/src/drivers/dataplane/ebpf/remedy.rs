//! Finds out what keeps this process from loading eBPF programs, and what would allow it.

use std::error::Error;
use std::{io, iter};

use super::attach::chain;
use super::cgroup::root;
use super::object::LoadError;
use super::pins::Pins;
use crate::linux::capabilities::{FORBIDDEN, is_in_user_namespace, missing_for_ebpf};
use crate::linux::locked_memory;
use crate::manifest::capabilities::FOR_PROGRAMS;

/// Explains why the programs failed to load. A user namespace or a missing capability is reported instead of the error.
/// For any other permission error, the likely cause is put before its message.
pub(crate) fn explain(error: &LoadError) -> String {
    if is_in_user_namespace() {
        return "the kernel allows no eBPF in a user namespace, such as an unprivileged container"
            .into();
    }
    if let Some(missing) = missing_for_ebpf() {
        return missing.into();
    }

    let message = chain(error);
    if !is_denied(error) {
        return message;
    }
    match locked_memory::binding_limit() {
        Some(bytes) => {
            let kibibytes = bytes >> 10;
            format!("locked memory is limited to {kibibytes} KiB (RLIMIT_MEMLOCK): {message}")
        }
        None => format!("{FORBIDDEN}: {message}"),
    }
}

/// Whether any cause of the error is a permission error from the operating system.
fn is_denied(error: &LoadError) -> bool {
    iter::successors(error.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

/// Returns advice on how to enable eBPF; `None` if no privilege is missing.
pub(crate) fn find() -> Option<String> {
    if is_in_user_namespace() {
        return Some("run the agent on the host, in a VM or in a privileged container".into());
    }
    if missing_for_ebpf().is_some() {
        let has_bpffs = Pins::is_bpffs_mounted();
        let has_cgroup = root::find(None).is_ok();
        return Some(advice(has_bpffs, has_cgroup));
    }

    // The only other known obstacle is a limit on locked memory. Without one, there is no advice.
    locked_memory::binding_limit()?;
    let memory_advice = "grant the capability SYS_RESOURCE (in a manifest: securityContext.capabilities.add), \
                  or use Linux 5.11 or newer";
    Some(memory_advice.into())
}

/// Tells the operator which capabilities eBPF needs, and to mount bpffs and the cgroup hierarchy if they are missing.
fn advice(has_bpffs: bool, has_cgroup: bool) -> String {
    let mut text = format!(
        "grant the capabilities {} (in a manifest: securityContext.capabilities.add)",
        FOR_PROGRAMS.join(" and ")
    );

    let mut paths = Vec::new();
    if !has_bpffs {
        paths.push("/sys/fs/bpf at the same path (so that programs outlive the container)");
    }
    if !has_cgroup {
        paths.push("/sys/fs/cgroup at /host/cgroup (so that host processes can reach the VIPs)");
    }

    if !paths.is_empty() {
        text += &format!(", and mount as hostPath: {}", paths.join(", "));
    }
    text
}

#[cfg(test)]
mod tests {
    use aya::maps::MapError;
    use aya::programs::ProgramError;
    use aya_obj::VerifierLog;

    use super::*;
    use crate::drivers::dataplane::ebpf::object::load_error;

    fn failed_load(errno: i32, log: &str) -> LoadError {
        let io_error = io::Error::from_raw_os_error(errno);
        let verifier_log = VerifierLog::new(log.to_owned());
        load_error("test", &ProgramError::LoadError { io_error, verifier_log })
    }

    #[test]
    fn a_rejection_by_the_verifier_is_no_missing_permission() {
        assert!(!is_denied(&failed_load(libc::EACCES, "R1 invalid mem access 'scalar'")));
        assert!(!is_denied(&failed_load(libc::ENOMEM, "")));

        for errno in [libc::EACCES, libc::EPERM] {
            assert!(is_denied(&failed_load(errno, "")));

            let io_error = io::Error::from_raw_os_error(errno);
            let error = MapError::CreateError { name: "VIPS".to_owned(), io_error };
            assert!(is_denied(&LoadError::Aya(error.into())));
        }
    }

    #[test]
    fn a_lack_of_memory_names_the_limit() {
        let message = chain(&failed_load(libc::ENOMEM, "processed 1000 insns"));
        assert!(message.contains("raise the memory limit"), "{message}");
    }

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
