//! Finds and removes sockets and lock files left by agents that exited uncleanly.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::lock::{VipLocks, holder_of};
use super::socket;

const VIP_LOCK_PREFIX: &str = "vip-";
const LOCK_SUFFIX: &str = ".lock";
const SOCKET_SUFFIX: &str = ".sock";
/// Suffix of the record of changed sysctls. An agent without eBPF leaves no other file.
const SYSCTL_RECORD_SUFFIX: &str = ".forwarding";

/// Lists the instances that have left a socket, a lock or a sysctl record behind in `dir`, whether or not they still
/// run.
pub(crate) fn left_instances(dir: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for path in files(dir)? {
        let Some(name) = instance_of(&path) else { continue };

        // Dot files are temporary sockets that have not been renamed yet.
        if !name.is_empty() && !name.starts_with('.') {
            names.insert(name);
        }
    }
    Ok(names)
}

/// The instance that a socket, lock or sysctl record belongs to; `None` for any other file.
fn instance_of(path: &Path) -> Option<String> {
    let file_name = path.file_name()?.to_str()?;
    let is_vip_lock = file_name.starts_with(VIP_LOCK_PREFIX) && file_name.ends_with(LOCK_SUFFIX);
    if is_vip_lock {
        // The name of a VIP's lock file has the address. The instance is recorded in its content.
        return Some(read_lock_holder(path));
    }

    for suffix in [SOCKET_SUFFIX, LOCK_SUFFIX, SYSCTL_RECORD_SUFFIX] {
        if let Some(instance) = file_name.strip_suffix(suffix) {
            return Some(instance.to_owned());
        }
    }
    None
}

/// Removes a stopped instance's socket and VIP locks. Returns the result for each file.
pub(crate) fn remove_left(
    dir: &Path,
    instance: &str,
) -> io::Result<Vec<(PathBuf, Result<(), String>)>> {
    let mut results = Vec::new();
    for path in files(dir)? {
        let result = if path == socket::path(dir, instance) {
            fs::remove_file(&path).map_err(|error| error.to_string())
        } else if let Some(vip) = locked_vip(&path)
            && read_lock_holder(&path) == instance
        {
            // Taking the lock fails if it is still in use, and dropping it removes its file.
            VipLocks::acquire(dir, instance, [vip]).map(drop).map_err(|error| error.to_string())
        } else {
            continue;
        };
        results.push((path, result));
    }
    Ok(results)
}

/// The address in the name of a VIP's lock file; `None` for any other file.
fn locked_vip(path: &Path) -> Option<IpAddr> {
    let file_name = path.file_name()?.to_str()?;
    file_name.strip_prefix(VIP_LOCK_PREFIX)?.strip_suffix(LOCK_SUFFIX)?.parse().ok()
}

/// The paths of all entries in `dir`. A missing directory counts as empty.
fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry?.path())).collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

/// The instance name recorded in a lock file.
fn read_lock_holder(path: &Path) -> String {
    holder_of(&fs::read(path).unwrap_or_default()).instance
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::InstanceLock;
    use crate::testing::TempDir;

    #[test]
    fn only_the_files_of_a_dead_instance_are_removed() {
        let dir = TempDir::new();
        for (name, text) in [
            ("a.sock", ""),
            ("a.lock", "a 4000000000\n"),
            ("vip-10.0.0.1.lock", "a 4000000000\n"),
            ("vip-fd00::1.lock", "b 4000000000\n"),
            ("b.sock", ""),
            (".77.sock", ""),
            ("notes", "a"),
        ] {
            fs::write(dir.path().join(name), text).unwrap();
        }
        let names: Vec<String> = left_instances(dir.path()).unwrap().into_iter().collect();
        assert_eq!(names, ["a", "b"]);
        let lock = InstanceLock::acquire(dir.path(), "a").unwrap();
        let mut removed: Vec<String> = Vec::new();
        for (path, result) in remove_left(dir.path(), "a").unwrap() {
            result.unwrap();
            removed.push(path.file_name().unwrap().to_string_lossy().into_owned());
        }
        removed.sort();
        assert_eq!(removed, ["a.sock", "vip-10.0.0.1.lock"]);
        drop(lock);
        let left = files(dir.path()).unwrap().len();
        assert_eq!(left, 4, "b's two, and what is nobody's");
    }

    #[test]
    fn a_missing_directory_is_empty() {
        let missing = Path::new("/nonexistent/kube-vip");
        assert!(left_instances(missing).unwrap().is_empty());
        assert!(remove_left(missing, "a").unwrap().is_empty());
    }
}
