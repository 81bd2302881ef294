//! Enables IP forwarding, which the kernel needs to pass connections to remote backends.

use std::fs;
use std::path::{Path, PathBuf};

use tracing::info;

use super::parameters::{IPV4, Sysctls, read, sysctl_name};
use crate::view::IpForwarding;

const IPV6: &str = "/proc/sys/net/ipv6/conf";

impl Sysctls {
    /// Enables forwarding on these interfaces for the requested IP versions. The result has an error message for each
    /// version that has failed.
    pub(crate) fn enable_forwarding(
        &mut self,
        [needs_v4, needs_v6]: [bool; 2],
        interfaces: &[&String],
    ) -> IpForwarding {
        let mut errors = IpForwarding { v4: None, v6: None };
        if needs_v4 {
            errors.v4 = self.switch_on(sysctl_paths(IPV4, interfaces, "forwarding")).err();
        }
        if needs_v6 {
            let force_forwarding = sysctl_paths(IPV6, interfaces, "force_forwarding");
            errors.v6 = self.enable_ipv6_forwarding(force_forwarding).err();
        }

        // The agent's test connections for tracing the firewall arrive on `lo`, and must be forwarded like those of
        // clients. A failure is ignored, because only that diagnosis depends on it.
        let loopback = Path::new(IPV4).join("lo/forwarding");
        let is_ipv4_enabled = needs_v4 && errors.v4.is_none();
        if is_ipv4_enabled && !is_on(&loopback) {
            let _ = self.set(&loopback, "1");
        }
        errors
    }

    /// Enables IPv6 forwarding. Prefers the per-interface sysctls `force_forwarding` (Linux 6.17), which do not turn
    /// the host into a router. If they do not exist, sets the global sysctl, unless that would remove a default route
    /// that was learned from router advertisements.
    fn enable_ipv6_forwarding(&mut self, force_forwarding: Vec<PathBuf>) -> Result<(), String> {
        let global = Path::new(IPV6).join("all/forwarding");
        if is_on(&global) {
            return Ok(());
        }
        if force_forwarding.iter().all(|path| path.exists()) {
            return self.switch_on(force_forwarding);
        }

        let routes = fs::read_to_string("/proc/net/ipv6_route").unwrap_or_default();
        match ra_route_at_risk(&routes, read_accept_ra) {
            Some(interface) => Err(format!(
                "net.ipv6.conf.all.forwarding is 0, and enabling it would remove the default \
                 route learned from router advertisements: set \
                 net.ipv6.conf.{interface}.accept_ra to 2 first"
            )),
            None => self.switch_on(vec![global]),
        }
    }

    /// Sets each of these forwarding sysctls to 1, unless it is on already.
    fn switch_on(&mut self, switches: Vec<PathBuf>) -> Result<(), String> {
        for path in switches.into_iter().filter(|path| !is_on(path)) {
            self.set(&path, "1")?;
            info!(sysctl = %sysctl_name(&path), value = 1, "enabled IP forwarding to reach backends on other hosts");
        }
        Ok(())
    }
}

/// The path of a sysctl for each interface.
fn sysctl_paths(root: &str, interfaces: &[&String], sysctl: &str) -> Vec<PathBuf> {
    interfaces.iter().map(|name| Path::new(root).join(name).join(sysctl)).collect()
}

fn read_accept_ra(interface: &str) -> Option<String> {
    read(&Path::new(IPV6).join(interface).join("accept_ra"))
}

fn is_on(path: &Path) -> bool {
    read(path).is_some_and(|value| value != "0")
}

/// Finds an interface that would lose its advertised default route if forwarding were enabled, which happens unless
/// `accept_ra` is 2 (`rt6_purge_dflt_routers`, net/ipv6/route.c). `routes` is the content of `/proc/net/ipv6_route`.
fn ra_route_at_risk(routes: &str, accept_ra: impl Fn(&str) -> Option<String>) -> Option<&str> {
    /// `RTF_DEFAULT` and `RTF_ADDRCONF`.
    const LEARNT: u32 = 0x0001_0000 | 0x0004_0000;

    for line in routes.lines() {
        let fields: Vec<_> = line.split_whitespace().collect();
        // The columns are the destination and its prefix length, the source and its prefix length, the next hop, the
        // metric, two counters, the flags and the interface.
        let [_, prefix_length, _, _, _, _, _, _, flags, interface, ..] = fields[..] else {
            continue;
        };
        let Ok(flags) = u32::from_str_radix(flags, 16) else { continue };

        let is_learnt_default = prefix_length == "00" && flags & LEARNT != 0;
        if is_learnt_default && accept_ra(interface).as_deref() != Some("2") {
            return Some(interface);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;
    use crate::testing::namespace::{Peer, in_namespace, sysctl};

    fn read(path: &str) -> String {
        fs::read_to_string(format!("/proc/sys/net/{path}")).unwrap().trim().to_owned()
    }

    #[test]
    #[ignore = "needs root"]
    fn forwarding_is_enabled_until_exit_also_across_a_crash() {
        in_namespace(|| async {
            let _peer = Peer::new("up0", "far0");
            sysctl("net/ipv4/ip_forward", "0");
            let dir = TempDir::new();
            let uplinks = ["up0".to_owned()];
            let mut first = Sysctls::new(dir.path(), "a");
            assert_eq!(
                first.enable_forwarding([true, true], &uplinks.each_ref()),
                IpForwarding::default()
            );
            assert_eq!(read("ipv4/conf/up0/forwarding"), "1");
            drop(first);
            let mut second = Sysctls::new(dir.path(), "a");
            assert_eq!(
                second.enable_forwarding([true, true], &uplinks.each_ref()),
                IpForwarding::default()
            );
            second.close();
            assert_eq!(read("ipv4/conf/up0/forwarding"), "0");
            assert_eq!(read("ipv6/conf/all/forwarding"), "0");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "the record stays");
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn enabled_forwarding_stays_enabled() {
        in_namespace(|| async {
            let _peer = Peer::new("up0", "far0");
            sysctl("net/ipv4/ip_forward", "1");
            let dir = TempDir::new();
            let uplinks = ["up0".to_owned()];
            let mut parameters = Sysctls::new(dir.path(), "a");
            assert_eq!(
                parameters.enable_forwarding([true, false], &uplinks.each_ref()),
                IpForwarding::default()
            );
            assert!(parameters.close().is_empty());
            assert_eq!(read("ipv4/conf/up0/forwarding"), "1");
        });
    }

    #[test]
    fn a_failed_sysctl_is_named() {
        let dir = TempDir::new();
        let mut parameters = Sysctls::new(dir.path(), "a");
        let missing =
            parameters.enable_forwarding([true, false], &[&"eth9.1".to_owned()]).v4.unwrap();
        assert!(missing.starts_with("net.ipv4.conf.eth9/1.forwarding is 0"), "{missing}");
    }

    #[test]
    fn an_advertised_route_needs_accept_ra_while_forwarding() {
        let none = "00000000000000000000000000000000";
        let line = |length: &str, flags: &str, interface: &str| {
            format!("{none} {length} {none} 00 {none} 00000400 1 0 {flags} {interface}\n")
        };
        let learnt = line("00", "00450003", "eth0");
        let at_risk = |routes: &str, accepts: &str| {
            ra_route_at_risk(routes, |_| Some(accepts.to_owned())).map(str::to_owned)
        };
        assert_eq!(at_risk(&learnt, "1"), Some("eth0".to_owned()));
        assert_eq!(at_risk(&learnt, "2"), None);
        assert_eq!(at_risk(&line("00", "00000003", "eth0"), "1"), None, "a static route");
        assert_eq!(at_risk(&line("40", "00450003", "eth0"), "1"), None);
    }
}
