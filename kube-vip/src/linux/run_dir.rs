//! Manages the root-only runtime directory for sockets and lock files.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, statfs};
use nix::sys::statvfs::{FsFlags, statvfs};
use nix::unistd::geteuid;

/// Overrides the runtime directory, for hosts without a writable `/run`.
pub(crate) const RUN_DIR_VARIABLE: &str = "KUBE_VIP_RUN_DIR";

/// The default runtime directory.
pub(crate) const DEFAULT_RUN_DIR: &str = "/run/kube-vip";

/// The fallback for containers with a read-only root and no volume. Each container has a private `/dev/shm`.
pub(crate) const SHARED_MEMORY: &str = "/dev/shm/kube-vip";

/// The permission bits of everyone but a file's owner.
const GROUP_AND_OTHERS: u32 = 0o077;

/// The directory for the sockets and locks of all instances on this host.
pub(crate) fn run_dir() -> PathBuf {
    match std::env::var_os(RUN_DIR_VARIABLE) {
        Some(dir) if !dir.is_empty() => dir.into(),
        _ => choose(is_read_only).into(),
    }
}

/// Whether the directory is in a container's own layer, which is lost with the container and would put secrets on disk.
pub(crate) fn lacks_volume() -> bool {
    statfs(&run_dir()).is_ok_and(|found| found.filesystem_type() == OVERLAYFS_SUPER_MAGIC)
}

/// Picks the runtime directory: the one in `/run`, or the one in `/dev/shm` if only that is writable.
fn choose(is_read_only: impl Fn(&Path) -> bool) -> &'static str {
    let needs_fallback =
        is_read_only(Path::new(DEFAULT_RUN_DIR)) && !is_read_only(Path::new(SHARED_MEMORY));
    if needs_fallback { SHARED_MEMORY } else { DEFAULT_RUN_DIR }
}

/// Whether the path, or its nearest existing ancestor, is on a read-only file system.
fn is_read_only(path: &Path) -> bool {
    let found = path.ancestors().find_map(|directory| statvfs(directory).ok());
    found.is_some_and(|directory| directory.flags().contains(FsFlags::ST_RDONLY))
}

/// Creates the directory. An existing default directory, which a kubelet creates world-readable, is restricted to
/// mode 0700; a custom one keeps its mode.
pub(crate) fn make(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    if [DEFAULT_RUN_DIR, SHARED_MEMORY].iter().any(|usual| Path::new(usual) == dir) {
        restrict_permissions(dir)
    } else {
        Ok(())
    }
}

/// Makes `dir` accessible only to its owner. Fails unless it is a real directory that this process's user owns.
fn restrict_permissions(dir: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(dir)?;
    // Another user may have created the path first, since everyone can write to `/dev/shm`.
    if !metadata.is_dir() || metadata.uid() != geteuid().as_raw() {
        let message = format!("untrusted path owned by user {}; remove it", metadata.uid());
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
    }
    if metadata.mode() & GROUP_AND_OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(dir, Permissions::from_mode(0o700))
}

/// Opens or creates a file with mode 0600, without following a symlink.
pub(crate) fn open(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.mode(0o600).custom_flags(libc::O_NOFOLLOW).open(path)
}

/// Whether a file is locked, but only by processes that cannot be an agent.
///
/// An agent runs as root. A process that has exited after passing on its descriptor has no `/proc` entry, and so does
/// not count as root. Holders outside this PID namespace are not seen at all (`proc_locks(5)`).
pub(crate) fn is_held_by_others(file: &File) -> bool {
    let Ok(metadata) = file.metadata() else { return false };
    let pids = holders(&metadata);
    if pids.is_empty() || pids.iter().any(|pid| runs_as_root(*pid)) {
        return false;
    }

    // Read again, in case an agent has just exited and another has taken the lock.
    holders(&metadata) == pids
}

/// The processes that hold a lock on a file.
fn holders(file: &fs::Metadata) -> Vec<u32> {
    let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
    locks.lines().filter_map(|line| holder(line, file.dev(), file.ino())).collect()
}

fn runs_as_root(pid: u32) -> bool {
    fs::metadata(format!("/proc/{pid}")).is_ok_and(|process| process.uid() == 0)
}

/// Parses a line of `/proc/locks`, and returns the PID in it if that process holds a `flock` on the file with this
/// `device` and `inode`.
fn holder(line: &str, device: u64, inode: u64) -> Option<u32> {
    // A line looks like `1: FLOCK  ADVISORY  WRITE 1234 00:1a:567 0 EOF`, with the PID and then the file's device
    // numbers and inode.
    let mut words = line.split_whitespace().skip(1);
    // A process that only waits for the lock has `->` in place of `FLOCK`.
    if words.next()? != "FLOCK" {
        return None;
    }
    let _advisory = words.next()?;
    let _read_or_write = words.next()?;
    let pid = words.next()?.parse().ok()?;

    let mut file_id = words.next()?.split(':');
    let major = u64::from_str_radix(file_id.next()?, 16).ok()?;
    let minor = u64::from_str_radix(file_id.next()?, 16).ok()?;
    let locked_inode: u64 = file_id.next()?.parse().ok()?;
    let locked_device = libc::makedev(major as u32, minor as u32);
    (locked_device == device && locked_inode == inode).then_some(pid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    #[test]
    fn new_and_existing_directories_are_private_to_root() {
        let dir = TempDir::new();
        let inner = dir.path().join("a/b");
        let old = dir.path().join("old");
        make(&inner).unwrap();
        assert_eq!((mode(&inner), mode(&dir.path().join("a"))), (0o700, 0o700));
        open(&inner.join("lock")).unwrap();
        assert_eq!(mode(&inner.join("lock")), 0o600);
        fs::create_dir(&old).unwrap();
        fs::write(old.join("lock"), "x").unwrap();
        restrict_permissions(&old).unwrap();
        open(&old.join("lock")).unwrap();
        assert_eq!(mode(&old), 0o700);
        assert_eq!(fs::read(old.join("lock")).unwrap(), b"x");
    }

    #[test]
    fn a_symlink_is_not_followed() {
        let dir = TempDir::new();
        let target = dir.path().join("target");
        let link = dir.path().join("link");
        fs::write(&target, "theirs").unwrap();
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert!(open(&link).is_err());
        assert_eq!(fs::read(&target).unwrap(), b"theirs");
    }

    #[test]
    fn lock_holders_are_parsed_from_proc_locks() {
        let device = libc::makedev(0, 0x1b);
        let line = "1: FLOCK  ADVISORY  WRITE 1234 00:1b:5678 0 EOF";
        assert_eq!(holder(line, device, 5678), Some(1234));
        assert_eq!(holder(line, device, 5679), None);
        assert_eq!(holder(line, libc::makedev(8, 1), 5678), None);
        for other in [
            "1: -> FLOCK  ADVISORY  WRITE 1235 00:1b:5678 0 EOF",
            "2: POSIX  ADVISORY  WRITE 1234 00:1b:5678 0 EOF",
            "",
            "1: FLOCK",
        ] {
            assert_eq!(holder(other, device, 5678), None, "{other}");
        }
    }

    #[test]
    fn a_read_only_root_has_a_fallback_directory() {
        assert_eq!(choose(|_| false), DEFAULT_RUN_DIR);
        assert_eq!(choose(|directory| directory.starts_with("/run")), SHARED_MEMORY);
        // If neither is writable, the error should name the default.
        assert_eq!(choose(|_| true), DEFAULT_RUN_DIR);
        assert!(!is_read_only(Path::new("/dev/shm/a/b/c")));
    }
}
