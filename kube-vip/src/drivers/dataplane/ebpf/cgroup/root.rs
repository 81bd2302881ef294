//! Finds the root of the cgroup2 hierarchy. A pure v2 host mounts it at /sys/fs/cgroup, and a hybrid host below that.
//! A container sees only its own subtree there, and the host's hierarchy wherever the manifest mounts it. A host that
//! is itself a container (kind, LXD) also has only a subtree.
//!
//! A container's own subtree is not used unless `cgroupRoot` names it: it holds only the container's processes, so
//! programs there would serve no client.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};

/// Returns the cgroup to attach the socket programs to, or the reason why there is none. That is the `configured` path
/// (`cgroupRoot`) if it is set, and otherwise the best of this process's cgroup2 mounts.
pub(crate) fn find(configured: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(path) = configured {
        return match classify(path) {
            CgroupKind::Root | CgroupKind::Subtree => Ok(path.to_owned()),
            CgroupKind::Other => {
                bail!("cgroupRoot: {} is not a cgroup2 directory", path.display())
            }
        };
    }

    let mountinfo = std::fs::read("/proc/self/mountinfo")
        .map_err(|error| anyhow!("/proc/self/mountinfo: {error}"))?;
    // Mount points need not be valid UTF-8.
    choose(&mounts(&String::from_utf8_lossy(&mountinfo)), classify)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CgroupKind {
    /// The root of the hierarchy.
    Root,
    /// A cgroup below the root.
    Subtree,
    /// Not a cgroup2 directory.
    Other,
}

/// Whether `path` is the root of the cgroup2 hierarchy, a cgroup below it, or no cgroup at all.
fn classify(path: &Path) -> CgroupKind {
    if !statfs(path).is_ok_and(|fs| fs.filesystem_type() == CGROUP2_SUPER_MAGIC) {
        return CgroupKind::Other;
    }
    // Every cgroup has this file but the root (Linux Documentation/admin-guide/cgroup-v2.rst,
    // "Core Interface Files"), whatever a cgroup namespace shows as its root.
    if path.join("cgroup.events").exists() { CgroupKind::Subtree } else { CgroupKind::Root }
}

/// The standard cgroup mount point.
const DEFAULT_MOUNT: &str = "/sys/fs/cgroup";

/// Selects the hierarchy's root among the cgroup2 `mounts`, or else a subtree that our manifest has mounted. The error
/// says what to mount.
fn choose(mounts: &[PathBuf], classify: impl Fn(&Path) -> CgroupKind) -> anyhow::Result<PathBuf> {
    if let Some(root) = mounts.iter().find(|mount| classify(mount) == CgroupKind::Root) {
        return Ok(root.clone());
    }

    // A subtree outside /sys/fs/cgroup has been mounted by our manifest. It holds all processes of a host that is
    // itself a container, such as a kind node.
    let is_subtree = |mount: &Path| classify(mount) == CgroupKind::Subtree;
    let from_manifest =
        mounts.iter().find(|mount| is_subtree(mount) && !mount.starts_with(DEFAULT_MOUNT));
    if let Some(subtree) = from_manifest {
        return Ok(subtree.clone());
    }

    // No mount is usable. What remains is to choose the error message.
    let Some(subtree) = mounts.iter().find(|mount| is_subtree(mount)) else {
        bail!("no cgroup2 hierarchy is mounted (mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified)");
    };
    bail!(
        "{} is only a subtree of the cgroup hierarchy: in a container, mount the host's \
         /sys/fs/cgroup at /host/cgroup (hostPath); on a host that is itself a container, \
         select this path explicitly (cgroupRoot in the file, vip_cgrouproot in a \
         manifest)",
        subtree.display()
    )
}

/// The cgroup2 mount points in `/proc/self/mountinfo` (`proc_pid_mountinfo(5)`), in order.
pub(crate) fn mounts(table: &str) -> Vec<PathBuf> {
    table.lines().filter_map(cgroup2_mount_point).collect()
}

/// The mount point in a line of `/proc/self/mountinfo`, if that line describes a cgroup2 mount.
fn cgroup2_mount_point(line: &str) -> Option<PathBuf> {
    // The mount point is the fifth field. Any number of optional fields may follow, then a dash and the file system.
    let (before, after) = line.split_once(" - ")?;
    let mount_point = before.split(' ').nth(4)?;
    let file_system = after.split(' ').next()?;
    (file_system == "cgroup2").then(|| unescape(mount_point))
}

/// Decodes mountinfo's octal escapes, such as `\040` for a space.
fn unescape(text: &str) -> PathBuf {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();

    while let Some((&first, tail)) = rest.split_first() {
        if first == b'\\'
            && let Some(byte) = tail.get(..3).and_then(parse_octal)
        {
            bytes.push(byte);
            rest = &tail[3..];
        } else {
            bytes.push(first);
            rest = tail;
        }
    }
    OsString::from_vec(bytes).into()
}

fn parse_octal(digits: &[u8]) -> Option<u8> {
    let digits = std::str::from_utf8(digits).ok()?;
    u8::from_str_radix(digits, 8).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounts_of(table: &str) -> Vec<String> {
        mounts(table).iter().map(|path| path.display().to_string()).collect()
    }

    const PURE: &str = "\
22 29 0:21 / /proc rw,nosuid shared:12 - proc proc rw
32 23 0:26 / /sys/fs/cgroup rw,nosuid,nodev,noexec,relatime shared:9 - cgroup2 cgroup2 rw,nsdelegate
33 23 0:27 / /sys/fs/pstore rw shared:10 - pstore pstore rw
";
    const HYBRID: &str = "\
30 23 0:26 / /sys/fs/cgroup ro,nosuid shared:4 - tmpfs tmpfs ro,size=4096k,mode=755
31 30 0:27 / /sys/fs/cgroup/unified rw,nosuid shared:5 - cgroup2 cgroup2 rw
32 30 0:28 / /sys/fs/cgroup/systemd rw shared:6 - cgroup cgroup rw,xattr,name=systemd
";
    /// With a private cgroup namespace, and the host's hierarchy through a hostPath volume.
    const CONTAINER: &str = "\
1471 1470 0:26 / /sys/fs/cgroup ro,nosuid,nodev,noexec,relatime - cgroup2 cgroup rw
1499 1450 0:26 /../../.. /host/cgroup\\040root rw - cgroup2 cgroup2 rw,nsdelegate
";
    const LEGACY: &str = "\
30 23 0:26 / /sys/fs/cgroup ro shared:4 - tmpfs tmpfs ro
35 30 0:31 / /sys/fs/cgroup/cpu rw shared:8 - cgroup cgroup rw,cpu
";

    #[test]
    fn mounts_are_read_from_any_kind_of_host() {
        let cases: [(&str, &[&str]); 7] = [
            (PURE, &["/sys/fs/cgroup"]),
            (HYBRID, &["/sys/fs/cgroup/unified"]),
            (CONTAINER, &["/sys/fs/cgroup", "/host/cgroup root"]),
            (LEGACY, &[]),
            // No optional fields, and many.
            ("1 2 0:3 / /a rw - cgroup2 none rw\n", &["/a"]),
            ("1 2 0:3 / /b rw shared:1 master:2 propagate_from:3 - cgroup2 none rw\n", &["/b"]),
            // Truncated and malformed lines.
            ("\n1 2 0:3 / /c rw - \n1 2 0:3 / /c\ncgroup2\n1 2 - cgroup2 none rw\n", &[]),
        ];
        for (table, expected) in cases {
            assert_eq!(mounts_of(table), expected, "{table}");
        }
    }

    #[test]
    fn backslashes_without_an_octal_number_stay() {
        for (text, path) in [
            ("/a\\040b", "/a b"),
            ("/a\\134b", "/a\\b"),
            ("/a\\", "/a\\"),
            ("/a\\04", "/a\\04"),
            ("/a\\999", "/a\\999"),
            ("/ä\\011", "/ä\t"),
        ] {
            assert_eq!(unescape(text), Path::new(path), "{text}");
        }
    }

    #[test]
    fn the_root_of_the_hierarchy_is_preferred_wherever_it_is_mounted() {
        let container = mounts(CONTAINER);
        let host = |path: &Path| match path.to_str() {
            Some("/host/cgroup root") => CgroupKind::Root,
            _ => CgroupKind::Subtree,
        };
        assert_eq!(choose(&container, host).unwrap(), Path::new("/host/cgroup root"));
        // The mounts are hidden by later ones.
        let refused = choose(&container, |_| CgroupKind::Other).unwrap_err();
        assert!(refused.to_string().contains("no cgroup2"));
        let refused = choose(&container[..1], |_| CgroupKind::Subtree).unwrap_err();
        assert!(refused.to_string().starts_with("/sys/fs/cgroup is only a subtree"), "{refused}");
        let refused = choose(&mounts(LEGACY), |_| CgroupKind::Root).unwrap_err();
        assert!(refused.to_string().contains("no cgroup2"));
    }

    #[test]
    fn a_containerised_host_uses_the_mounted_cgroup() {
        assert_eq!(
            choose(&mounts(CONTAINER), |_| CgroupKind::Subtree).unwrap(),
            Path::new("/host/cgroup root")
        );
    }

    #[test]
    fn a_given_path_must_be_a_cgroup() {
        let refused = find(Some(Path::new("/proc"))).unwrap_err();
        assert_eq!(refused.to_string(), "cgroupRoot: /proc is not a cgroup2 directory");
        assert!(find(Some(Path::new("/nowhere"))).is_err());
    }
}
