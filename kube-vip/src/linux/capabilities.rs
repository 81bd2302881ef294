//! Checks the process's Linux capabilities at startup.

use std::fs;

use socket2::{Domain, Socket, Type};

/// Capability numbers from include/uapi/linux/capability.h.
const NET_ADMIN: (u32, &str) = (12, "NET_ADMIN");
const NET_RAW: (u32, &str) = (13, "NET_RAW");

/// The likely cause of a permission error when the capability is present.
pub(crate) const FORBIDDEN: &str = "denied by an SELinux or seccomp profile (manifests from `kube-vip manifest` include the \
 required settings)";

/// Checks the capabilities needed to configure and announce a VIP. Those for eBPF are optional, and are tested by
/// loading the programs.
///
/// # Errors
/// A capability is missing, or opening a packet socket fails despite it. The error names a remedy.
pub(crate) fn check() -> anyhow::Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    let effective = parse_effective_set(&status);
    for (bit, name) in [NET_ADMIN, NET_RAW] {
        anyhow::ensure!(
            effective & (1 << bit) != 0,
            "capability {name} is missing: run as root, or grant it (in a manifest: \
             securityContext.capabilities.add: [NET_ADMIN, NET_RAW, BPF, PERFMON])"
        );
    }

    // Capabilities apply only within their user namespace, and a security profile may still deny the call.
    if let Err(error) = Socket::new(Domain::PACKET, Type::RAW, None) {
        let remedy = if is_in_user_namespace() {
            "this container runs in a user namespace, which has no privileges in the host's \
             network (in a manifest: remove hostUsers: false)"
        } else {
            FORBIDDEN
        };
        anyhow::bail!(
            "failed to open a packet socket despite capability NET_RAW ({error}): {remedy}"
        );
    }
    Ok(())
}

pub(crate) fn is_in_user_namespace() -> bool {
    fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !is_initial_user_namespace(&map))
}

/// Whether `/proc/self/uid_map` is the identity mapping of the initial user namespace (`user_namespaces(7)`).
fn is_initial_user_namespace(map: &str) -> bool {
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// Names a missing capability that loading eBPF programs requires, if any.
pub(crate) fn missing_for_ebpf() -> Option<&'static str> {
    const SYS_ADMIN: u64 = 1 << 21;
    const PERFMON: u64 = 1 << 38;
    const BPF: u64 = 1 << 39;

    let effective = parse_effective_set(&fs::read_to_string("/proc/self/status").ok()?);
    if effective & SYS_ADMIN != 0 {
        // The kernel accepts this in place of the other two.
        None
    } else if effective & BPF == 0 {
        Some("capability BPF is missing (SYS_ADMIN before Linux 5.8)")
    } else if effective & PERFMON == 0 {
        Some("capability PERFMON is missing")
    } else {
        None
    }
}

fn parse_effective_set(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    line.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effective_capabilities_are_read() {
        assert_eq!(
            parse_effective_set("Name:\tx\nCapInh:\t0\nCapEff:\t0000000000003000\n"),
            0x3000
        );
        assert_eq!(parse_effective_set(""), 0);
    }

    #[test]
    fn a_user_namespace_is_detected() {
        assert!(is_initial_user_namespace("         0          0 4294967295\n"));
        assert!(!is_initial_user_namespace("         0     100000      65536\n"));
        assert!(!is_initial_user_namespace("         0          0          1\n"));
    }
}
