//! Locks against other instances on the same host.
//!
//! `flock` on small files: the kernel releases it however the process ends. A container has files of its own, so the
//! name of an instance is also that of a socket without a file: whoever shares the host's network sees it.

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

use crate::host::memory::pack;
use crate::host::run_dir;
use crate::host::run_dir::{SHARED_MEMORY, USUAL};

/// A lock was not to be had.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process has the name of the instance.
    #[error(
        "instance {instance:?} is running on this host already ({holder}): stop it, \
         or give this one another name (`instance: NAME` in the configuration)"
    )]
    InstanceTaken {
        /// The name.
        instance: String,
        /// Who has it.
        holder: Holder,
    },
    /// Another instance has the VIP.
    #[error(
        "VIP {vip} belongs to another instance on this host ({holder}): \
         take it out of one of the two configurations, or stop that instance"
    )]
    VipTaken {
        /// The VIP.
        vip: IpAddr,
        /// Who has it.
        holder: Holder,
    },
    /// The file system does not let us.
    #[error("cannot lock {}: {cause}", path.display())]
    Io {
        /// The lock's file.
        path: PathBuf,
        /// What the kernel says.
        cause: io::Error,
    },
}

/// Who has a lock, by what is written in its file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Holder {
    /// Name of the instance; empty in the moment before it is written.
    pub instance: String,
    /// Its process.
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

/// The name of the instance, held until dropped.
#[derive(Debug)]
pub struct InstanceLock {
    // Taken down first: whoever gets the file looks for it.
    _sign: Option<Socket>,
    _lock: Lock,
}

impl InstanceLock {
    /// Takes the name.
    ///
    /// # Errors
    /// Another process has it, or the file system does not let us.
    pub fn acquire(dir: &Path, instance: &str) -> Result<Self, LockError> {
        let taken = |holder| LockError::InstanceTaken { instance: instance.to_owned(), holder };
        let path = dir.join(format!("{instance}.lock"));
        let lock = Lock::acquire(path.clone(), instance)?.map_err(|holder| {
            // A container may have written its own number for the process.
            match sign(&path).map(|sign| shown(&sign)) {
                Some(Shown::By(pid)) => taken(Holder { pid, ..holder }),
                _ => taken(holder),
            }
        })?;
        let named = |pid| taken(Holder { instance: instance.to_owned(), pid });
        let sign = put_up(&path).map_err(named)?;
        Ok(Self { _sign: sign, _lock: lock })
    }
}

/// Connections to a sign that wait: nobody takes them, so a few are enough for all who ask.
const ASKERS: i32 = 16;

/// A sign may be taken down between two looks at it, so often.
const LOOKS: usize = 3;

/// Shows everybody on the host's network that this name is taken. Nothing where that is not possible: files must do
/// then. The error is the process that shows it already, where it can be seen from here.
fn put_up(path: &Path) -> Result<Option<Socket>, Option<u32>> {
    let Some(address) = sign(path) else { return Ok(None) };
    for _ in 0..LOOKS {
        let Ok(sign) = Socket::new(Domain::UNIX, Type::STREAM, None) else { return Ok(None) };
        match sign.bind(&address) {
            Ok(()) => return Ok(sign.listen(ASKERS).is_ok().then_some(sign)),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            Err(_) => return Ok(None),
        }
        match shown(&address) {
            Shown::By(pid) => return Err(pid),
            // Anybody can take such a name, but nobody else's word keeps an agent from starting.
            Shown::ByOthers => return Ok(None),
            Shown::ByNobody => {}
        }
    }
    Ok(None)
}

/// The name of a lock as that of a socket without a file: it begins with a zero (unix(7), "Abstract sockets").
fn sign(path: &Path) -> Option<SockAddr> {
    // Whoever has a place of his own is to be seen where all others are.
    let usual = path.strip_prefix(SHARED_MEMORY).map(|name| Path::new(USUAL).join(name));
    let path = usual.as_deref().unwrap_or(path);
    let name = [&[0], path.as_os_str().as_bytes()].concat();
    SockAddr::unix(OsStr::from_bytes(&name)).ok()
}

/// Who shows that a name is taken.
enum Shown {
    /// Root's process, where it can be seen from here.
    By(Option<u32>),
    /// Somebody who cannot run an agent.
    ByOthers,
    /// Nobody, any more.
    ByNobody,
}

fn shown(address: &SockAddr) -> Shown {
    let asker = Socket::new(Domain::UNIX, Type::STREAM, None);
    // Who has been asked too often is not to be waited for.
    let asked = asker.and_then(|asker| {
        asker.set_nonblocking(true)?;
        asker.connect(address)?;
        Ok(asker)
    });
    match asked.map(|asker| getsockopt(&asker, PeerCredentials)) {
        Ok(Ok(peer)) if peer.uid() != 0 => Shown::ByOthers,
        // 0 is a process of another PID namespace.
        Ok(Ok(peer)) => Shown::By(Some(peer.pid().unsigned_abs()).filter(|pid| *pid != 0)),
        Ok(Err(_)) => Shown::By(None),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Shown::By(None),
        Err(_) => Shown::ByNobody,
    }
}

/// The VIPs of the instance, held until dropped.
#[derive(Debug)]
pub struct VipLocks {
    dir: PathBuf,
    instance: String,
    held: BTreeMap<IpAddr, Lock>,
}

impl VipLocks {
    /// Takes the VIPs, all or none.
    ///
    /// # Errors
    /// Another instance has one of them, or the file system does not let us.
    pub fn acquire(
        dir: &Path,
        instance: &str,
        vips: impl IntoIterator<Item = IpAddr>,
    ) -> Result<Self, LockError> {
        let mut locks =
            Self { dir: dir.to_owned(), instance: instance.to_owned(), held: BTreeMap::new() };
        locks.change(vips)?;
        Ok(locks)
    }

    /// Exchanges the VIPs: takes the new ones, then lets go of those no longer named.
    ///
    /// # Errors
    /// As [`VipLocks::acquire`]; everything is as it was then.
    pub fn change(&mut self, vips: impl IntoIterator<Item = IpAddr>) -> Result<(), LockError> {
        let wanted: BTreeSet<IpAddr> = vips.into_iter().collect();
        let mut new = BTreeMap::new();
        for vip in wanted.iter().filter(|vip| !self.held.contains_key(vip)) {
            new.insert(*vip, self.lock(*vip)?);
        }
        self.held.append(&mut new);
        self.held.retain(|vip, _| wanted.contains(vip));
        pack(&mut self.held);
        Ok(())
    }

    /// Takes one more VIP; the next [change](Self::change) lets go of it unless it is named there.
    ///
    /// # Errors
    /// As [`VipLocks::acquire`].
    pub fn take(&mut self, vip: IpAddr) -> Result<(), LockError> {
        if !self.held.contains_key(&vip) {
            self.held.insert(vip, self.lock(vip)?);
        }
        Ok(())
    }

    /// Lets go of one.
    pub fn release(&mut self, vip: &IpAddr) {
        self.held.remove(vip);
    }

    fn lock(&self, vip: IpAddr) -> Result<Lock, LockError> {
        let path = self.dir.join(format!("vip-{vip}.lock"));
        Lock::acquire(path, &self.instance)?.map_err(|holder| LockError::VipTaken { vip, holder })
    }

    /// The VIPs that are held.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.held.keys().copied()
    }
}

/// There may be one for each of thousands of Services, so it does not remember its path: the kernel does.
#[derive(Debug)]
struct Lock(File);

impl Lock {
    /// The inner error is the process that has it.
    fn acquire(path: PathBuf, instance: &str) -> Result<Result<Self, Holder>, LockError> {
        match Self::try_acquire(&path, instance) {
            Ok(Ok(file)) => Ok(Ok(Self(file))),
            Ok(Err(holder)) => Ok(Err(holder)),
            Err(cause) => Err(LockError::Io { path, cause }),
        }
    }

    fn try_acquire(path: &Path, instance: &str) -> io::Result<Result<File, Holder>> {
        loop {
            let mut file = match (run_dir::open(path), path.parent()) {
                (Err(error), Some(dir)) if error.kind() == io::ErrorKind::NotFound => {
                    run_dir::make(dir)?;
                    run_dir::open(path)?
                }
                (file, _) => file?,
            };
            match file.try_lock() {
                Ok(()) => {}
                // Somebody has opened it while all could: nobody's word but root's keeps an agent from starting.
                Err(TryLockError::WouldBlock)
                    if run_dir::is_held_by_others(&file) && is_at(&file, path) =>
                {
                    fs::remove_file(path)?;
                    continue;
                }
                Err(TryLockError::WouldBlock) => return Ok(Err(holder(&mut file))),
                Err(TryLockError::Error(error)) => return Err(error),
            }
            // Its last holder may have removed it between open and lock.
            if is_at(&file, path) {
                file.set_len(0)?;
                // One call: there may be a lock for each of thousands of VIPs.
                file.write_all(format!("{instance} {}\n", std::process::id()).as_bytes())?;
                return Ok(Ok(file));
            }
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        let path = fs::read_link(format!("/proc/self/fd/{}", self.0.as_raw_fd()));
        if let Ok(path) = path.as_ref()
            && is_at(&self.0, path)
        {
            let _ = fs::remove_file(path);
        }
    }
}

fn is_at(file: &File, path: &Path) -> bool {
    match (file.metadata(), fs::metadata(path)) {
        (Ok(ours), Ok(there)) => (ours.dev(), ours.ino()) == (there.dev(), there.ino()),
        _ => false,
    }
}

fn holder(file: &mut File) -> Holder {
    let mut bytes = Vec::new();
    // The file may be anything by now; only its first words are asked for.
    let _ = file.take(256).read_to_end(&mut bytes);
    holder_of(&bytes)
}

/// Who a lock's file says has it.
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
    fn a_name_is_taken_once() {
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
    fn a_name_is_taken_too_where_its_file_is_another_one() {
        let dir = TempDir::new();
        let _first = InstanceLock::acquire(dir.path(), "a").unwrap();
        // As in a container: the same path, and not the same file.
        fs::remove_file(dir.path().join("a.lock")).unwrap();
        for _ in 0..2 * ASKERS {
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
    fn a_change_lets_go_of_what_is_no_longer_named() {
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
    fn a_file_left_by_a_dead_agent_is_no_obstacle() {
        let dir = TempDir::new();
        fs::write(dir.path().join("a.lock"), "a 4000000000 and a long line of old words\n")
            .unwrap();
        let _lock = InstanceLock::acquire(dir.path(), "a").unwrap();
        let text = fs::read_to_string(dir.path().join("a.lock")).unwrap();
        assert_eq!(text, format!("a {}\n", std::process::id()));
    }

    #[test]
    fn another_users_lock_on_a_file_of_before_is_no_obstacle() {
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
        // Nor does it keep anybody out of another agent's.
        assert!(InstanceLock::acquire(dir.path(), "a").is_err());
        drop(lock);
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_named() {
        let error = InstanceLock::acquire(Path::new("/dev/null/x"), "a").unwrap_err().to_string();
        assert!(error.starts_with("cannot lock /dev/null/x/a.lock: "), "{error}");
    }
}
