//! Enables IP forwarding, which the kernel needs to pass connections to remote backends.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use nix::net::if_::if_nametoindex;
use tracing::info;

use super::forward_filter::Entry;
use super::parameters::{IPV4, Sysctls, read, sysctl_name};
use crate::linux::netfilter::Family;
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
        // Sysctls that are no longer needed stay on, and so must their filter.
        let ipv4 = sysctl_paths(IPV4, if needs_v4 { interfaces } else { &[] }, "forwarding");
        let ipv6 = if needs_v6 { ipv6_switches(interfaces) } else { Ok(Vec::new()) };
        let errors = IpForwarding {
            v4: self.switch_on(Family::Ipv4, ipv4).err(),
            v6: ipv6.and_then(|switches| self.switch_on(Family::Ipv6, switches)).err(),
        };

        // The agent's test connections for tracing the firewall arrive on `lo`, and must be forwarded like those of
        // clients. A failure is ignored, because only that diagnosis depends on it.
        let loopback = Path::new(IPV4).join("lo/forwarding");
        let is_ipv4_enabled = needs_v4 && errors.v4.is_none();
        if is_ipv4_enabled && !is_on(&loopback) {
            let _ = self.set(&loopback, "1");
        }
        errors
    }

    /// Sets each of these forwarding sysctls to 1, unless it is on already, behind a filter for what we translate.
    fn switch_on(&mut self, family: Family, mut switches: Vec<PathBuf>) -> Result<(), String> {
        switches.retain(|path| !is_on(path));

        let root = Path::new(if family == Family::Ipv4 { IPV4 } else { IPV6 });
        let global = root.join("all/forwarding");
        let mut entries = BTreeSet::new();
        // An administrator who has since enabled forwarding for the whole host wants a router.
        if !is_on(&global) || self.changed.contains_key(&global) {
            entries
                .extend(self.changed.keys().chain(&switches).filter_map(|path| entry(root, path)));
        }
        self.forward_filter.apply(family, entries).map_err(|error| {
            format!("failed to limit forwarding to balanced connections: {error}")
        })?;

        for path in switches {
            self.set(&path, "1")?;
            info!(sysctl = %sysctl_name(&path), value = 1, "enabled IP forwarding to reach backends on other hosts");
        }
        Ok(())
    }
}

/// Where a sysctl below `root` makes the kernel forward packets from; `None` if it does something else.
fn entry(root: &Path, sysctl: &Path) -> Option<Entry> {
    match sysctl.strip_prefix(root).ok()?.to_str()?.split_once('/')? {
        ("all", "forwarding") => Some(Entry::Anywhere),
        ("lo", _) => None,
        (interface, "forwarding" | "force_forwarding") => {
            if_nametoindex(interface).ok().map(Entry::Interface)
        }
        _ => None,
    }
}

/// The sysctls that enable IPv6 forwarding. Prefers `force_forwarding` (Linux 6.17), which is per interface. Fails if
/// the global one would remove a default route that was learned from router advertisements.
fn ipv6_switches(interfaces: &[&String]) -> Result<Vec<PathBuf>, String> {
    let global = Path::new(IPV6).join("all/forwarding");
    if is_on(&global) {
        return Ok(Vec::new());
    }
    let force_forwarding = sysctl_paths(IPV6, interfaces, "force_forwarding");
    if force_forwarding.iter().all(|path| path.exists()) {
        return Ok(force_forwarding);
    }

    let routes = fs::read_to_string("/proc/net/ipv6_route").unwrap_or_default();
    match ra_route_at_risk(&routes, read_accept_ra) {
        Some(interface) => Err(format!(
            "net.ipv6.conf.all.forwarding is 0, and enabling it would remove the default route \
             learned from router advertisements: set net.ipv6.conf.{interface}.accept_ra to 2 first"
        )),
        None => Ok(vec![global]),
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
