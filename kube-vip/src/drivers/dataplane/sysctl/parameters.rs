//! Sets network sysctls, and restores their original values at shutdown.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Component, Path, PathBuf};

use nix::net::if_::if_nametoindex;
use tracing::warn;

use super::forward_filter::ForwardFilter;
use crate::linux::netfilter::Family;
use crate::linux::netlink::set_ipv4_parameter;
use crate::linux::run_dir;

/// The sysctls that this instance has changed.
pub(crate) struct Sysctls {
    /// The file that lists each changed sysctl with its original value, for a restarted agent.
    state_file: PathBuf,
    pub(crate) changed: BTreeMap<PathBuf, String>,
    pub(super) forward_filter: ForwardFilter,
}

pub(crate) const IPV4: &str = "/proc/sys/net/ipv4/conf";

/// The sysctls that netlink can also set, with their `IPV4_DEVCONF_*` numbers (include/uapi/linux/ip.h).
const BY_NETLINK: [(&str, u16); 3] = [("forwarding", 1), ("arp_announce", 18), ("arp_ignore", 19)];

impl Sysctls {
    /// Starts tracking the sysctls that an instance changes. Those that a previous agent has changed are read from its
    /// state file, so that their original values can still be restored.
    pub(crate) fn new(run_dir: &Path, instance: &str) -> Self {
        let state_file = run_dir.join(format!("{instance}.forwarding"));
        let text = fs::read_to_string(&state_file).unwrap_or_default();

        // Each line has a sysctl's path and its original value.
        let mut changed = BTreeMap::new();
        for line in text.lines() {
            let Some((path, original)) = line.rsplit_once(' ') else { continue };
            // Validate the file, because other users may be able to write it and this process is privileged.
            if is_network_sysctl(Path::new(path)) && matches!(original, "0" | "1" | "2") {
                changed.insert(PathBuf::from(path), original.to_owned());
            }
        }
        Self { state_file, changed, forward_filter: ForwardFilter::new(instance) }
    }

    /// Restores the original value of each changed sysctl, and removes the state file. Returns a message for each
    /// sysctl that was restored.
    pub(crate) fn close(&mut self) -> Vec<String> {
        let mut messages = Vec::new();
        let may_have_filter =
            self.changed.keys().any(|path| sysctl_name(path).ends_with("forwarding"));
        // Another program, such as Docker, has since enabled forwarding for the whole host.
        if read(&Path::new(IPV4).join("all/forwarding")).is_some_and(|value| value != "0") {
            self.changed
                .retain(|path, _| !(path.starts_with(IPV4) && path.ends_with("forwarding")));
        }
        for (path, old) in std::mem::take(&mut self.changed) {
            // Skip sysctls that are unchanged or whose interface is gone.
            let Some(current) = read(&path).filter(|current| *current != old) else { continue };
            match write(&path, &old) {
                Ok(()) => messages.push(format!("restored {} to {old}", sysctl_name(&path))),
                Err(error) => {
                    warn!(sysctl = %sysctl_name(&path), value = %current, %error, "failed to restore a sysctl");
                }
            }
        }

        if may_have_filter {
            for family in [Family::Ipv4, Family::Ipv6] {
                if let Err(error) = self.forward_filter.apply(family, BTreeSet::new()) {
                    warn!(%error, "failed to remove the filter for forwarded packets");
                }
            }
        }

        if let Err(error) = fs::remove_file(&self.state_file)
            && error.kind() != ErrorKind::NotFound
        {
            warn!(path = %self.state_file.display(), %error, "failed to remove the sysctl state file");
        }
        messages
    }

    /// Sets a sysctl, after saving its original value to the state file. The error tells the operator what to set.
    pub(crate) fn set(&mut self, path: &Path, value: &str) -> Result<(), String> {
        let name = sysctl_name(path);
        let old = read(path).unwrap_or_else(|| "0".to_owned());
        // If the sysctl was changed before, keep the value that was recorded then.
        let was_changed_before = self.changed.contains_key(path);
        self.changed.entry(path.to_owned()).or_insert_with(|| old.clone());

        // Save first, so that the value can be restored after a crash.
        if let Err(error) = self.save() {
            warn!(
                path = %self.state_file.display(),
                sysctl = %name,
                value,
                %error,
                "failed to save a sysctl's original value; it will not be restored if the agent is killed"
            );
        }

        if let Err(error) = write(path, value) {
            if !was_changed_before {
                self.changed.remove(path);
            }
            return Err(format!(
                "{name} is {old} and cannot be set from here ({error}): set it to {value}"
            ));
        }
        Ok(())
    }

    /// Writes the path and original value of each changed sysctl to the state file, one per line.
    fn save(&self) -> io::Result<()> {
        let text: String =
            self.changed.iter().map(|(path, old)| format!("{} {old}\n", path.display())).collect();
        let mut file = run_dir::open(&self.state_file)?;
        file.set_len(0)?;
        file.write_all(text.as_bytes())
    }
}

/// Reads a sysctl; `None` if it does not exist.
pub(crate) fn read(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

fn write(path: &Path, value: &str) -> io::Result<()> {
    let Err(error) = fs::write(path, value) else { return Ok(()) };
    if write_by_netlink(path, value).is_some() { Ok(()) } else { Err(error) }
}

/// Sets a per-interface IPv4 sysctl through netlink, for when its file under `/proc/sys` cannot be written. Returns
/// `None` if netlink cannot set that sysctl, or fails to.
fn write_by_netlink(path: &Path, value: &str) -> Option<()> {
    let (interface, parameter) = path.strip_prefix(IPV4).ok()?.to_str()?.split_once('/')?;
    let (_, number) = BY_NETLINK.into_iter().find(|(known, _)| *known == parameter)?;
    let interface = if_nametoindex(interface).ok()?;
    set_ipv4_parameter(interface, number, value.parse().ok()?).ok()
}

/// Whether the path is inside `/proc/sys/net`.
fn is_network_sysctl(path: &Path) -> bool {
    path.starts_with("/proc/sys/net") && path.components().all(|part| part != Component::ParentDir)
}

/// Converts a path under `/proc/sys` to its dotted sysctl name.
pub(crate) fn sysctl_name(path: &Path) -> String {
    let path = path.strip_prefix("/proc/sys").unwrap_or(path);
    // In a sysctl name, a dot within a component, as in the interface `eth0.100`, is written as a slash.
    let parts: Vec<_> = path.iter().map(|part| part.to_string_lossy().replace('.', "/")).collect();
    parts.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;
    use crate::testing::namespace::{Peer, in_namespace};

    #[test]
    fn tampered_state_file_is_ignored() {
        let dir = TempDir::new();
        let theirs = dir.path().join("theirs");
        fs::write(&theirs, "1").unwrap();
        let there = theirs.display();
        let lines = [
            format!("{there} 0"),
            format!("/proc/sys/net/../../..{there} 0"),
            "/proc/sys/net/ipv4/conf/none/forwarding |/bin/sh".to_owned(),
        ];
        fs::write(dir.path().join("a.forwarding"), lines.join("\n")).unwrap();
        let mut parameters = Sysctls::new(dir.path(), "a");
        assert!(parameters.changed.is_empty());
        parameters.close();
        assert_eq!(fs::read_to_string(&theirs).unwrap(), "1");
    }

    #[test]
    fn a_failed_write_keeps_the_original_value_of_an_earlier_one() {
        let dir = TempDir::new();
        let path = dir.path().join("arp_ignore");
        fs::write(&path, "0").unwrap();
        let mut parameters = Sysctls::new(dir.path(), "a");
        parameters.set(&path, "1").unwrap();

        // Not even root can write to a directory.
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        parameters.set(&path, "2").unwrap_err();
        fs::remove_dir(&path).unwrap();
        fs::write(&path, "1").unwrap();

        parameters.close();
        assert_eq!(fs::read_to_string(&path).unwrap(), "0");
    }

    #[test]
    #[ignore = "needs root"]
    fn ipv4_parameters_can_be_set_by_netlink() {
        in_namespace(|| async {
            let _peer = Peer::new("up0", "far0");
            let index = if_nametoindex("up0").unwrap();
            for (parameter, number) in BY_NETLINK {
                let path = Path::new(IPV4).join("up0").join(parameter);
                for value in [1, 0] {
                    set_ipv4_parameter(index, number, value).unwrap();
                    assert_eq!(read(&path), Some(value.to_string()), "{parameter}");
                }
            }
            assert!(set_ipv4_parameter(index + 100, 1, 1).is_err());
        });
    }
}
