//! What the process may do, looked at before anything is done.

use std::fs;

use socket2::{Domain, Socket, Type};

/// Numbers of include/uapi/linux/capability.h.
const NET_ADMIN: (u32, &str) = (12, "NET_ADMIN");
const NET_RAW: (u32, &str) = (13, "NET_RAW");

/// Why the kernel refuses somebody who has the capability.
pub(crate) const FORBIDDEN: &str = "a profile of SELinux or seccomp forbids it (the manifests that `kube-vip manifest` \
                             prints have what lifts it)";

/// Says what is missing to hold and announce an address. What the kernel programs need besides is
/// found out by loading them: without them the agent works, and says so.
///
/// # Errors
/// The missing capability, by name.
pub(crate) fn check() -> anyhow::Result<()> {
    let status = fs::read_to_string("/proc/self/status")?;
    let effective = effective(&status);
    for (bit, name) in [NET_ADMIN, NET_RAW] {
        anyhow::ensure!(
            effective & (1 << bit) != 0,
            "capability {name} is missing: run as root, or grant it (in a manifest: \
             securityContext.capabilities.add: [NET_ADMIN, NET_RAW, BPF, PERFMON])"
        );
    }
    // They count for the network that belongs to the same users; a profile may forbid it all the same.
    if let Err(error) = Socket::new(Domain::PACKET, Type::RAW, None) {
        let users = fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        let way_out = match are_the_hosts(&users) {
            true => FORBIDDEN,
            false => {
                "this container has users of its own, who have no rights in the host's network (in a \
                 manifest: leave out hostUsers: false)"
            }
        };
        anyhow::bail!("no packet can be sent in spite of capability NET_RAW ({error}): {way_out}");
    }
    Ok(())
}

/// Whether users have the same numbers as on the host, by `/proc/self/uid_map` (`user_namespaces(7)`).
fn are_the_hosts(map: &str) -> bool {
    map.split_whitespace().eq(["0", "0", "4294967295"])
}

/// What is missing to load kernel programs, for whoever was refused.
pub(crate) fn missing_for_programs() -> Option<&'static str> {
    const SYS_ADMIN: u64 = 1 << 21;
    const PERFMON: u64 = 1 << 38;
    const BPF: u64 = 1 << 39;
    let effective = effective(&fs::read_to_string("/proc/self/status").ok()?);
    match effective {
        _ if effective & SYS_ADMIN != 0 => None,
        _ if effective & BPF == 0 => Some("capability BPF is missing (SYS_ADMIN before Linux 5.8)"),
        _ if effective & PERFMON == 0 => Some("capability PERFMON is missing"),
        _ => None,
    }
}

fn effective(status: &str) -> u64 {
    let line = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    line.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn effective_capabilities_are_read() {
        assert_eq!(effective("Name:\tx\nCapInh:\t0\nCapEff:\t0000000000003000\n"), 0x3000);
        assert_eq!(effective(""), 0);
    }

    #[test]
    fn a_container_with_users_of_its_own_is_known() {
        assert!(are_the_hosts("         0          0 4294967295\n"));
        assert!(!are_the_hosts("         0     100000      65536\n"));
        assert!(!are_the_hosts("         0          0          1\n"));
    }
}
