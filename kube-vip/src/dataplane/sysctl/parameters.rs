//! Kernel parameters of the network that this host's part needs: set where they say otherwise, and given back at
//! the end.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Component, Path, PathBuf};

use nix::net::if_::if_nametoindex;
use tracing::warn;

use crate::host::netlink::set_ipv4_parameter;
use crate::host::run_dir;

/// The parameters that were changed.
pub(crate) struct Parameters {
    /// Where they stand, for an agent after this one: a line for each, with its old value.
    record: PathBuf,
    pub(crate) changed: BTreeMap<PathBuf, String>,
}

pub(crate) const IPV4: &str = "/proc/sys/net/ipv4/conf";

/// Those that the kernel takes by netlink too, with their numbers (`IPV4_DEVCONF_FORWARDING` and so on,
/// include/uapi/linux/ip.h).
const BY_NETLINK: [(&str, u16); 3] = [("forwarding", 1), ("arp_announce", 18), ("arp_ignore", 19)];

impl Parameters {
    /// Takes up what an earlier agent of the instance has changed.
    pub(crate) fn new(run_dir: &Path, instance: &str) -> Self {
        let record = run_dir.join(format!("{instance}.forwarding"));
        let text = fs::read_to_string(&record).unwrap_or_default();
        let lines = text.lines().filter_map(|line| line.rsplit_once(' '));
        let changed = lines.map(|(path, old)| (PathBuf::from(path), old.to_owned()));
        // Others may be able to write there, and this process may write anywhere.
        let changed = changed
            .filter(|(path, old)| is_parameter(path) && matches!(old.as_str(), "0" | "1" | "2"));
        Self { record, changed: changed.collect() }
    }

    /// Gives back what was changed.
    pub(crate) fn close(&mut self) -> Vec<String> {
        let mut done = Vec::new();
        for (path, old) in std::mem::take(&mut self.changed) {
            // Of an interface that is gone nothing is left.
            let Some(now) = read(&path).filter(|now| *now != old) else { continue };
            match write(&path, &old) {
                Ok(()) => done.push(format!("{} is {old} again", name(&path))),
                Err(error) => warn!("{} stays {now}: {error}", name(&path)),
            }
        }
        match fs::remove_file(&self.record) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                warn!("{} stays behind: {error}", self.record.display());
            }
            _ => {}
        }
        done
    }

    /// Sets one. Its old value is known then, also to an agent after this one.
    pub(crate) fn set(&mut self, path: &Path, value: &str) -> Result<(), String> {
        let name = name(path);
        let old = read(path).unwrap_or_else(|| "0".to_owned());
        // What an earlier agent has found counts.
        self.changed.entry(path.to_owned()).or_insert_with(|| old.clone());
        let line = |(path, old): (&PathBuf, &String)| format!("{} {old}\n", path.display());
        let text: String = self.changed.iter().map(line).collect();
        // Before the change: whoever comes after a crash in between finds it.
        let written = run_dir::open(&self.record).and_then(|mut file| {
            file.set_len(0)?;
            file.write_all(text.as_bytes())
        });
        if let Err(error) = written {
            warn!(
                "{}: {error}; {name} stays {value} if this agent is killed",
                self.record.display()
            );
        }
        if let Err(error) = write(path, value) {
            self.changed.remove(path);
            return Err(format!(
                "{name} is {old} and cannot be set from here ({error}): set it to {value}"
            ));
        }
        Ok(())
    }
}

/// What a parameter says; nothing where there is none.
pub(crate) fn read(path: &Path) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

fn write(path: &Path, value: &str) -> io::Result<()> {
    let error = match fs::write(path, value) {
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    let by_netlink = || {
        let (interface, parameter) = path.strip_prefix(IPV4).ok()?.to_str()?.split_once('/')?;
        let (_, number) = BY_NETLINK.into_iter().find(|(known, _)| *known == parameter)?;
        let interface = if_nametoindex(interface).ok()?;
        Some(set_ipv4_parameter(interface, number, value.parse().ok()?))
    };
    match by_netlink() {
        Some(Ok(())) => Ok(()),
        _ => Err(error),
    }
}

/// Whether it is a parameter of the network, of which alone records are made.
fn is_parameter(path: &Path) -> bool {
    let leads_on = |part| !matches!(part, Component::ParentDir);
    path.starts_with("/proc/sys/net") && path.components().all(leads_on)
}

/// As `sysctl` calls it.
pub(crate) fn name(path: &Path) -> String {
    let path = path.strip_prefix("/proc/sys").unwrap_or(path);
    let parts: Vec<_> = path.iter().map(|part| part.to_string_lossy().replace('.', "/")).collect();
    parts.join(".")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;
    use crate::testing::namespace::{Peer, in_namespace};

    #[test]
    fn a_record_that_somebody_else_has_written_leads_nowhere() {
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
        let mut parameters = Parameters::new(dir.path(), "a");
        assert!(parameters.changed.is_empty());
        parameters.close();
        assert_eq!(fs::read_to_string(&theirs).unwrap(), "1");
    }

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_takes_some_by_netlink_too() {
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
