//! Locks against other instances on the same host.
//!
//! Locks use `flock`, which the kernel releases however the process exits. Containers may not share files, so an
//! instance also binds an abstract Unix socket, which is visible throughout the network namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use socket2::{Domain, SockAddr, Socket, Type};

use crate::linux::memory::pack;
use crate::linux::run_dir;
use crate::linux::run_dir::{DEFAULT_RUN_DIR, SHARED_MEMORY};

#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    /// Another process uses the instance name.
    #[error(
        "instance {instance:?} is already running on this host ({holder}): stop it, or give \
         this one another name (`instance: NAME` in the configuration)"
    )]
    InstanceTaken { instance: String, holder: Holder },
    /// Another instance has the VIP.
    #[error(
        "VIP {vip} belongs to another instance on this host ({holder}): \
         remove it from one of the two configurations, or stop that instance"
    )]
    VipTaken { vip: IpAddr, holder: Holder },
    #[error("failed to lock {}: {cause}", path.display())]
    Io { path: PathBuf, cause: io::Error },
}

/// The lock holder, as recorded in the lock file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holder {
    /// The instance name; empty if the file has none.
    pub instance: String,
    pub pid: Option<u32>,
}

impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.instance.as_str(), self.pid) {
            ("", _) => f.write_str("unnamed"),
            (instance, Some(pid)) => write!(f, "instance {instance:?}, pid {pid}"),
            (instance, None) => write!(f, "instance {instance:?}"),
        }
    }
}

/// A lock on the instance name, held until dropped.
#[derive(Debug)]
pub(crate) struct InstanceLock {
    // Dropped first, because the next holder of the file lock checks this socket.
    _marker: Option<Socket>,
    _lock: Lock,
}

impl InstanceLock {
    /// Claims the instance name on this host, and fails at once if another process has it.
    ///
    /// It takes a file lock, and also binds an abstract Unix socket (the marker), which containers that do not share
    /// `dir` can see too.
    pub(crate) fn acquire(dir: &Path, instance: &str) -> Result<Self, LockError> {
        let path = dir.join(format!("{instance}.lock"));
        let lock = match Lock::acquire(path.clone(), Some(instance))? {
            Ok(lock) => lock,
            Err(mut holder) => {
                // The PID in the file may belong to a container's PID namespace. The kernel reports the PID of the
                // marker's owner as this process sees it, so that is preferred.
                if let Some(marker) = marker_address(&path)
                    && let MarkerOwner::Root(pid) = marker_owner(&marker)
                {
                    holder.pid = pid;
                }
                return Err(LockError::InstanceTaken { instance: instance.to_owned(), holder });
            }
        };

        match bind_marker(&path) {
            Ok(marker) => Ok(Self { _marker: marker, _lock: lock }),
            Err(MarkerTaken { pid }) => {
                let holder = Holder { instance: instance.to_owned(), pid };
                Err(LockError::InstanceTaken { instance: instance.to_owned(), holder })
            }
        }
    }
}

/// Connections to the marker socket are never accepted, so a small backlog suffices.
const BACKLOG: i32 = 16;

/// The marker socket may close between a failed bind and the check of its owner.
const BIND_ATTEMPTS: usize = 3;

/// Another agent has bound the marker socket.
struct MarkerTaken {
    /// Its PID, if visible.
    pid: Option<u32>,
}

/// Binds the abstract Unix socket (the marker) that tells other processes that the instance of this lock file runs.
/// Fails if another root process has bound it.
///
/// Returns `Ok(None)` if binding is impossible for any other reason, so that only the file lock protects the name.
fn bind_marker(path: &Path) -> Result<Option<Socket>, MarkerTaken> {
    let Some(address) = marker_address(path) else { return Ok(None) };

    for _ in 0..BIND_ATTEMPTS {
        let Ok(marker) = Socket::new(Domain::UNIX, Type::STREAM, None) else { return Ok(None) };
        match marker.bind(&address) {
            Ok(()) => {
                let is_listening = marker.listen(BACKLOG).is_ok();
                return Ok(is_listening.then_some(marker));
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(_) => return Ok(None),
        }

        match marker_owner(&address) {
            MarkerOwner::Root(pid) => return Err(MarkerTaken { pid }),
            // Any user can bind an abstract socket, so only root's may block startup.
            MarkerOwner::Unprivileged => return Ok(None),
            // The address is free again, so try once more.
            MarkerOwner::Closed => {}
        }
    }
    Ok(None)
}

/// The abstract socket address for a lock file: its path after a NUL byte (unix(7), "Abstract sockets").
fn marker_address(path: &Path) -> Option<SockAddr> {
    // Agents that use the fallback run directory must bind the same address as all others.
    let default_path =
        path.strip_prefix(SHARED_MEMORY).map(|name| Path::new(DEFAULT_RUN_DIR).join(name));
    let path = default_path.as_deref().unwrap_or(path);
    let name = [&[0], path.as_os_str().as_bytes()].concat();
    SockAddr::unix(OsStr::from_bytes(&name)).ok()
}

/// The owner of a marker socket.
enum MarkerOwner {
    /// A root process, with its PID if visible.
    Root(Option<u32>),
    /// An unprivileged process, which cannot be an agent.
    Unprivileged,
    /// The socket has been closed.
    Closed,
}

/// Finds out which process has bound the abstract socket that marks an instance as running, by connecting to it.
fn marker_owner(address: &SockAddr) -> MarkerOwner {
    let client = match connect_nonblocking(address) {
        Ok(client) => client,
        // The socket's backlog is full, so its owner cannot be identified. Assume an agent, which runs as root.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return MarkerOwner::Root(None),
        Err(_) => return MarkerOwner::Closed,
    };

    match getsockopt(&client, PeerCredentials) {
        Ok(peer) if peer.uid() != 0 => MarkerOwner::Unprivileged,
        // The kernel reports PID 0 for a process that is not visible in this PID namespace.
        Ok(peer) if peer.pid() != 0 => MarkerOwner::Root(Some(peer.pid().unsigned_abs())),
        Ok(_) | Err(_) => MarkerOwner::Root(None),
    }
}

/// Connects without blocking on a full backlog.
fn connect_nonblocking(address: &SockAddr) -> io::Result<Socket> {
    let client = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    client.set_nonblocking(true)?;
    client.connect(address)?;
    Ok(client)
}

/// Further lock files stay empty, because each name takes a page of memory.
const MAX_LOCKS_WITH_HOLDER: usize = 256;

/// Locks on the instance's VIPs, held until dropped.
#[derive(Debug)]
pub(crate) struct VipLocks {
    dir: PathBuf,
    instance: String,
    held: BTreeMap<IpAddr, Lock>,
}

impl VipLocks {
    /// Locks all of the VIPs, or none on error.
    pub(crate) fn acquire(
        dir: &Path,
        instance: &str,
        vips: impl IntoIterator<Item = IpAddr>,
    ) -> Result<Self, LockError> {
        let mut locks =
            Self { dir: dir.to_owned(), instance: instance.to_owned(), held: BTreeMap::new() };
        locks.change(vips)?;
        Ok(locks)
    }

    /// Locks the new VIPs, then unlocks those no longer listed. Changes nothing on error.
    pub(crate) fn change(
        &mut self,
        vips: impl IntoIterator<Item = IpAddr>,
    ) -> Result<(), LockError> {
        let wanted: BTreeSet<IpAddr> = vips.into_iter().collect();

        // If one lock fails, those taken so far are dropped, and thus released.
        let mut new_locks = BTreeMap::new();
        for vip in wanted.iter().filter(|vip| !self.held.contains_key(vip)) {
            // To save memory, only the first few lock files record their holder, so `lock` needs the count.
            let existing_locks = self.held.len() + new_locks.len();
            new_locks.insert(*vip, self.lock(*vip, existing_locks)?);
        }

        self.held.append(&mut new_locks);
        self.held.retain(|vip, _| wanted.contains(vip));
        // Rebuild the map to release its spare memory.
        pack(&mut self.held);
        Ok(())
    }

    /// Locks one more VIP. The next [change](Self::change) unlocks it unless it is listed there.
    pub(crate) fn take(&mut self, vip: IpAddr) -> Result<(), LockError> {
        if !self.held.contains_key(&vip) {
            let lock = self.lock(vip, self.held.len())?;
            self.held.insert(vip, lock);
        }
        Ok(())
    }

    pub(crate) fn release(&mut self, vip: &IpAddr) {
        self.held.remove(vip);
    }

    /// Locks the file of one VIP, and fails if another instance has locked it. `existing_locks` is the number of VIPs
    /// that this instance has locked so far.
    fn lock(&self, vip: IpAddr, existing_locks: usize) -> Result<Lock, LockError> {
        let path = self.dir.join(format!("vip-{vip}.lock"));

        // The file names its holder, for the error message of another instance. A file with content takes a page of
        // memory, so only the first few do.
        let records_holder = existing_locks < MAX_LOCKS_WITH_HOLDER;
        let instance = records_holder.then_some(self.instance.as_str());

        match Lock::acquire(path, instance)? {
            Ok(lock) => Ok(lock),
            Err(holder) => Err(LockError::VipTaken { vip, holder }),
        }
    }

    #[cfg(test)]
    pub(crate) fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.held.keys().copied()
    }
}

/// A locked file. The path is read from `/proc` on drop, to save memory with thousands of Services.
#[derive(Debug)]
struct Lock(File);

impl Lock {
    /// Locks the file at `path` without blocking, and records `instance` in it, if given. Returns `Ok(Err(holder))` if
    /// another process has the lock.
    fn acquire(path: PathBuf, instance: Option<&str>) -> Result<Result<Self, Holder>, LockError> {
        match Self::try_acquire(&path, instance) {
            Ok(Ok(file)) => Ok(Ok(Self(file))),
            Ok(Err(holder)) => Ok(Err(holder)),
            Err(cause) => Err(LockError::Io { path, cause }),
        }
    }

    /// Locks the file at `path` without blocking, and records `instance` and this process's PID in it. Returns
    /// `Ok(Err(holder))` if another agent has the lock. It starts again whenever the file is replaced meanwhile.
    fn try_acquire(path: &Path, instance: Option<&str>) -> io::Result<Result<File, Holder>> {
        loop {
            let mut file = open_creating_dir(path)?;

            match file.try_lock() {
                // The last holder may have removed the file between open and lock, which makes this lock worthless.
                Ok(()) if !is_file_at(&file, path) => {}
                Ok(()) => {
                    write_holder(&mut file, instance)?;
                    return Ok(Ok(file));
                }
                Err(TryLockError::WouldBlock) => {
                    // An unprivileged process may have locked the file while it was world-readable. A holder that
                    // cannot be an agent must not block startup, so the file is replaced.
                    let is_held_by_non_agent =
                        run_dir::is_held_by_others(&file) && is_file_at(&file, path);
                    if !is_held_by_non_agent {
                        return Ok(Err(read_holder(&mut file)));
                    }
                    fs::remove_file(path)?;
                }
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
    }
}

impl Drop for Lock {
    /// Removes the lock file, unless its path now names another file. The path is not stored, but read from `/proc`.
    fn drop(&mut self) {
        let path = fs::read_link(format!("/proc/self/fd/{}", self.0.as_raw_fd()));
        if let Ok(path) = path.as_ref()
            && is_file_at(&self.0, path)
        {
            let _ = fs::remove_file(path);
        }
    }
}

/// Opens a lock file, after creating its directory if that is missing.
fn open_creating_dir(path: &Path) -> io::Result<File> {
    let opened = run_dir::open(path);
    if let Err(error) = &opened
        && error.kind() == io::ErrorKind::NotFound
        && let Some(dir) = path.parent()
    {
        run_dir::make(dir)?;
        return run_dir::open(path);
    }
    opened
}

/// Whether `path` still names the open `file`.
fn is_file_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(ours), Ok(there)) => (ours.dev(), ours.ino()) == (there.dev(), there.ino()),
        _ => false,
    }
}

/// Empties a lock file, and writes `instance` and this process's PID into it if `instance` is given.
fn write_holder(file: &mut File, instance: Option<&str>) -> io::Result<()> {
    file.set_len(0)?;
    if let Some(instance) = instance {
        file.write_all(format!("{instance} {}\n", std::process::id()).as_bytes())?;
    }
    Ok(())
}

/// Reads from a lock file which instance and process hold it.
fn read_holder(file: &mut File) -> Holder {
    /// The read is limited, because the file could contain anything.
    const MAX_BYTES: u64 = 256;

    let mut bytes = Vec::new();
    let _ = file.take(MAX_BYTES).read_to_end(&mut bytes);
    holder_of(&bytes)
}

/// Parses the content of a lock file: the instance name and the PID, separated by white space. Either may be missing.
pub(crate) fn holder_of(bytes: &[u8]) -> Holder {
    let text = String::from_utf8_lossy(bytes);
    let mut words = text.split_whitespace();
    Holder {
        instance: words.next().unwrap_or_default().to_owned(),
        pid: words.next().and_then(|pid| pid.parse().ok()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use super::*;
    use crate::testing::TempDir;

    fn ips<const N: usize>(ips: [&str; N]) -> [IpAddr; N] {
        ips.map(|ip| ip.parse().unwrap())
    }

    #[test]
    fn an_instance_name_is_locked_exclusively() {
        let dir = TempDir::new();
        let first = InstanceLock::acquire(dir.path(), "a").unwrap();
        let _other = InstanceLock::acquire(dir.path(), "b").unwrap();
        let error = InstanceLock::acquire(dir.path(), "a").unwrap_err().to_string();
        let pid = std::process::id();
        assert!(error.contains(&format!("instance \"a\", pid {pid}")), "{error}");
        drop(first);
        InstanceLock::acquire(dir.path(), "a").unwrap();
    }

    #[test]
    fn an_instance_name_stays_locked_with_a_different_lock_file() {
        let dir = TempDir::new();
        let _first = InstanceLock::acquire(dir.path(), "a").unwrap();
        // Simulate a container, where the same path is a different file.
        fs::remove_file(dir.path().join("a.lock")).unwrap();
        for _ in 0..2 * BACKLOG {
            let error = InstanceLock::acquire(dir.path(), "a").unwrap_err();
            assert!(matches!(error, LockError::InstanceTaken { .. }), "{error}");
        }
        InstanceLock::acquire(dir.path(), "b").unwrap();
    }

    #[test]
    fn a_vip_of_another_instance_is_refused_and_nothing_is_kept() {
        let dir = TempDir::new();
        let [first, second, third] = ips(["10.0.0.1", "fd00::1", "10.0.0.3"]);
        let _theirs = VipLocks::acquire(dir.path(), "services", [second]).unwrap();
        let error = VipLocks::acquire(dir.path(), "default", [first, second]).unwrap_err();
        let error = error.to_string();
        assert!(error.starts_with("VIP fd00::1 belongs to another instance"), "{error}");
        assert!(error.contains("\"services\""), "{error}");

        let mut ours = VipLocks::acquire(dir.path(), "default", [first]).unwrap();
        assert!(ours.change([third, second]).is_err());
        assert_eq!(ours.vips().collect::<Vec<_>>(), [first]);
        VipLocks::acquire(dir.path(), "x", [third]).unwrap();
    }

    #[test]
    fn a_change_releases_removed_vips() {
        let dir = TempDir::new();
        let [first, second] = ips(["10.0.0.1", "10.0.0.2"]);
        let mut ours = VipLocks::acquire(dir.path(), "a", [first]).unwrap();
        ours.change([second]).unwrap();
        let _theirs = VipLocks::acquire(dir.path(), "b", [first]).unwrap();
        assert!(VipLocks::acquire(dir.path(), "b", [second]).is_err());
        drop(ours);
        VipLocks::acquire(dir.path(), "b", [second]).unwrap();
    }

    #[test]
    fn nothing_is_left_behind() {
        let dir = TempDir::new();
        let vips = VipLocks::acquire(dir.path(), "a", ips(["10.0.0.1", "fd00::1"])).unwrap();
        let name = InstanceLock::acquire(dir.path(), "a").unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
        drop((vips, name));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_stale_lock_file_is_reused() {
        let dir = TempDir::new();
        fs::write(dir.path().join("a.lock"), "a 4000000000 and a long line of old words\n")
            .unwrap();
        let _lock = InstanceLock::acquire(dir.path(), "a").unwrap();
        let text = fs::read_to_string(dir.path().join("a.lock")).unwrap();
        assert_eq!(text, format!("a {}\n", std::process::id()));
    }

    #[test]
    fn another_users_lock_on_an_old_file_is_ignored() {
        let dir = TempDir::new();
        let path = dir.path().join("a.lock");
        fs::write(&path, "a 4000000000\n").unwrap();
        if fs::metadata(&path).unwrap().uid() != 0 {
            return;
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let mut stranger = Command::new("flock");
        stranger.arg("--no-fork").arg(&path).args(["sleep", "60"]).uid(65534).gid(65534);
        let mut stranger = stranger.spawn().unwrap();
        while File::open(&path).unwrap().try_lock().is_ok() {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        let lock = InstanceLock::acquire(dir.path(), "a");
        stranger.kill().unwrap();
        stranger.wait().unwrap();
        let lock = lock.unwrap();
        // The replacement lock still excludes other agents.
        assert!(InstanceLock::acquire(dir.path(), "a").is_err());
        drop(lock);
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_named() {
        let error = InstanceLock::acquire(Path::new("/dev/null/x"), "a").unwrap_err().to_string();
        assert!(error.starts_with("failed to lock /dev/null/x/a.lock: "), "{error}");
    }

    #[test]
    fn many_vips_are_locked_without_file_contents() {
        let dir = TempDir::new();
        let vip = |number: usize| IpAddr::from((number as u32).to_be_bytes());
        let _locks =
            VipLocks::acquire(dir.path(), "a", (0..=MAX_LOCKS_WITH_HOLDER).map(vip)).unwrap();
        let holder = |number| match VipLocks::acquire(dir.path(), "b", [vip(number)]) {
            Err(LockError::VipTaken { holder, .. }) => holder.instance,
            other => panic!("{other:?}"),
        };
        assert_eq!([holder(0), holder(MAX_LOCKS_WITH_HOLDER)], ["a", ""]);
    }
}
