//! State directory access: locking, atomic file replacement and errors.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::record::{self, Corruption};

/// An unusable state directory. This is fatal, because a host without its state could vote twice.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("{path}: failed to {action}: {cause}{advice}", path = .path.display(), advice = advice(.cause))]
    Io {
        path: PathBuf,
        /// The failed operation.
        action: &'static str,
        cause: io::Error,
    },
    #[error(
        "{path}: in use by another process; each instance needs its own state directory",
        path = .0.display()
    )]
    InUse(PathBuf),
    #[error(
        "{path} is corrupt {damage}; this host's Raft state is lost: move the directory away \
         to rejoin the cluster as a new member",
        path = .path.display()
    )]
    Damaged { path: PathBuf, damage: Corruption },
    #[error(
        "{path} is missing from an initialized state directory; this host's Raft state is \
         lost: move the directory away to rejoin the cluster as a new member",
        path = .0.display()
    )]
    Missing(PathBuf),
    #[error(
        "failed to parse {path}: {why}; if a newer version of kube-vip wrote it, run that \
         version, or move the directory away",
        path = .path.display()
    )]
    Unreadable { path: PathBuf, why: String },
    /// The directory was made for a host with another id.
    #[error(
        "{path} belongs to host {theirs:?}, but this host is {ours:?}; correct \
         `localPeer.id`, or move the directory away if it was copied",
        path = .path.display()
    )]
    OtherHost { path: PathBuf, theirs: String, ours: String },
}

/// A remedy to append to the message for an I/O error in the state directory; empty if there is none.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "; it must belong to the user kube-vip runs as",
        io::ErrorKind::ReadOnlyFilesystem => {
            "; mount it writable, or name another directory (`stateDir`)"
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free a few megabytes of disk space"
        }
        io::ErrorKind::NotADirectory | io::ErrorKind::AlreadyExists => {
            "; `stateDir` must name a directory"
        }
        _ => "",
    }
}

/// An exclusively locked state directory.
#[derive(Debug)]
pub(super) struct Files {
    directory: PathBuf,
    lock: File,
}

impl Files {
    /// Locks the directory, creating it if needed.
    pub(super) fn lock(directory: &Path) -> Result<Self, StoreError> {
        fs::create_dir_all(directory).map_err(io_error("create the directory", directory))?;

        let path = directory.join("lock");
        let lock = File::options().create(true).append(true).open(&path);
        let lock = lock.map_err(io_error("open", &path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { directory: directory.to_owned(), lock }),
            Err(TryLockError::WouldBlock) => Err(StoreError::InUse(directory.to_owned())),
            Err(TryLockError::Error(error)) => Err(io_error("lock", &path)(error)),
        }
    }

    /// Unlocks the directory.
    pub(super) fn unlock(&self) {
        if let Err(error) = self.lock.unlock() {
            tracing::warn!(directory = %self.directory.display(), %error, "failed to unlock the state directory");
        }
    }

    /// Removes the directory, renaming it first so that a crash leaves no partial state.
    pub(super) fn discard(&self) -> Result<(), StoreError> {
        let old = self.directory.with_extension("old");
        // Remove leftovers of an earlier attempt.
        let _ = fs::remove_dir_all(&old);
        fs::rename(&self.directory, &old).map_err(io_error("rename", &self.directory))?;
        fs::remove_dir_all(&old).map_err(io_error("remove", &old))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Reads a file; `None` if it does not exist.
    pub(super) fn read(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let path = self.path(name);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", &path)(error)),
        }
    }

    /// Reads a file that holds exactly one checksummed record, and returns its payload; `None` if there is no file.
    pub(super) fn read_single_record(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let Some(bytes) = self.read(name)? else { return Ok(None) };
        let damaged = |damage| StoreError::Damaged { path: self.path(name), damage };
        let (records, valid_length) = record::decode(&bytes).map_err(damaged)?;

        // The file was replaced atomically, so a partial record means corruption.
        match records[..] {
            [record] if valid_length == bytes.len() => Ok(Some(record.to_vec())),
            _ => Err(damaged(Corruption {
                at: valid_length,
                what: "expected exactly one complete record",
            })),
        }
    }

    /// Replaces a file atomically and durably, and returns the new one, which is open for writing at its end.
    pub(super) fn replace(&self, name: &str, bytes: &[u8]) -> Result<File, StoreError> {
        let path = self.path(name);
        let temporary = self.path(&format!("{name}.new"));
        let mut file = File::create(&temporary).map_err(io_error("create", &temporary))?;
        file.write_all(bytes).map_err(io_error("write", &temporary))?;
        file.sync_all().map_err(io_error("sync", &temporary))?;

        fs::rename(&temporary, &path).map_err(io_error("replace", &path))?;
        let directory = File::open(&self.directory).and_then(|directory| directory.sync_all());
        directory.map_err(io_error("sync", &self.directory))?;
        Ok(file)
    }
}

/// Returns a function for `map_err` that adds the path and operation to an I/O error.
pub(super) fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StoreError {
    let path = path.to_owned();
    move |cause| StoreError::Io { path, action, cause }
}
