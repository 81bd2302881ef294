//! Files in the run directory that carry state from one agent to the next within one boot.
//!
//! `INSTANCE.NAME.state`, format 1, has three lines:
//!
//! ```text
//! {"format":1,"boot":"BOOT_ID","scope":"SETTINGS","written":SECONDS_SINCE_BOOT}
//! CONTENT
//! SHA-256 OF THE FIRST TWO LINES
//! ```
//!
//! Nothing is synced to disk, because a file is invalid after a reboot anyway.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::unistd::geteuid;
use ring::digest::{Context, Digest, SHA256, digest};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{boot_time, run_dir};

const FORMAT: u32 = 1;
const SUFFIX: &str = ".state";
const TEMPORARY_SUFFIX: &str = ".state.new";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The length of the last line.
const CHECKSUM_LENGTH: usize = 65;

/// One file of an instance. All methods block.
#[derive(Clone, Debug)]
pub(crate) struct StateFile {
    path: PathBuf,
    scope: String,
}

/// Why a state file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StateFileError {
    #[error("it does not exist")]
    Missing,
    #[error("it is not a regular file that only this user can access")]
    Untrusted,
    #[error("it is truncated or corrupt")]
    Corrupt,
    #[error("it has format {0}, not {FORMAT}")]
    Format(u32),
    #[error("it was written before the last reboot")]
    OtherBoot,
    #[error("it was written with other settings")]
    OtherScope,
    #[error(transparent)]
    Io(#[from] io::Error),
}

#[derive(Deserialize, Serialize)]
struct Header {
    format: u32,
    #[serde(default)]
    boot: String,
    #[serde(default)]
    scope: String,
    #[serde(default)]
    written: u64,
}

impl StateFile {
    /// `instance` must contain no dot. `scope` describes the settings that the content depends on; a file with
    /// another scope is not read.
    pub(crate) fn new(dir: &Path, instance: &str, name: &str, scope: &str) -> Self {
        Self { path: dir.join(format!("{instance}.{name}{SUFFIX}")), scope: scope.to_owned() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the file atomically with `value` as JSON, in mode 0600.
    ///
    /// # Errors
    /// The directory is read-only or full. The previous file is then removed if possible, because it is outdated.
    pub(crate) fn write(&self, value: &impl Serialize) -> io::Result<()> {
        self.write_with(|out| out.write_all(&serde_json::to_vec(value)?))
    }

    /// Replaces the file atomically with what `content` writes. The writer is not buffered.
    ///
    /// # Errors
    /// The directory is read-only or full. The previous file is then removed if possible, because it is outdated.
    pub(crate) fn write_with(
        &self,
        content: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let extension = TEMPORARY_SUFFIX.trim_start_matches('.');
        let temporary = self.path.with_extension(extension);

        let result =
            self.create(&temporary, content).and_then(|()| fs::rename(&temporary, &self.path));
        if result.is_err() {
            let _ = fs::remove_file(&temporary);
            let _ = fs::remove_file(&self.path);
        }
        result
    }

    /// Writes a new state file at `path`, with mode 0600: a JSON header line, the `content`, and a line with the
    /// SHA-256 of both.
    fn create(
        &self,
        path: &Path,
        content: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        if let Some(dir) = path.parent() {
            run_dir::make(dir)?;
        }
        // An interrupted write may have left the file. If it cannot be removed, `create_new` fails.
        let _ = fs::remove_file(path);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;

        let header = Header {
            format: FORMAT,
            boot: boot_id()?,
            scope: self.scope.clone(),
            written: seconds_since_boot(),
        };

        let mut out = HashingWriter { file, hash: Context::new(&SHA256) };
        out.write_all(format!("{}\n", serde_json::to_string(&header)?).as_bytes())?;
        content(&mut out)?;
        out.write_all(b"\n")?;
        out.file.write_all(checksum_line(out.hash.finish()).as_bytes())
    }

    /// Returns the value and the time since it was written.
    ///
    /// # Errors
    /// The file is missing, corrupt, accessible to other users, from an earlier boot, or was written for other
    /// settings.
    pub(crate) fn read<T: DeserializeOwned>(&self) -> Result<(T, Duration), StateFileError> {
        let (content, age) = self.read_bytes()?;
        Ok((serde_json::from_slice(&content).map_err(|_| StateFileError::Corrupt)?, age))
    }

    /// Returns the file's content, and the time since it was written.
    ///
    /// # Errors
    /// The file must be ignored, because it is missing, corrupt, accessible to other users, from an earlier boot, or
    /// was written for other settings (`scope`).
    pub(crate) fn read_bytes(&self) -> Result<(Vec<u8>, Duration), StateFileError> {
        let mut file = open_private_file(&self.path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let (header, content) = parse(bytes)?;

        if header.boot != boot_id()? {
            return Err(StateFileError::OtherBoot);
        }
        if header.scope != self.scope {
            return Err(StateFileError::OtherScope);
        }

        let age = seconds_since_boot().saturating_sub(header.written);
        Ok((content, Duration::from_secs(age)))
    }
}

/// Opens a file for reading, without following a symbolic link. Fails unless it is a regular file that only this
/// process's user can access.
fn open_private_file(path: &Path) -> Result<File, StateFileError> {
    const GROUP_AND_OTHERS: u32 = 0o077;

    // Without `O_NONBLOCK`, opening a FIFO would block.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = match OpenOptions::new().read(true).custom_flags(flags).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(StateFileError::Missing);
        }
        Err(error) => return Err(StateFileError::Io(error)),
    };

    let metadata = file.metadata()?;
    let is_private =
        metadata.uid() == geteuid().as_raw() && metadata.mode() & GROUP_AND_OTHERS == 0;
    if !metadata.is_file() || !is_private {
        return Err(StateFileError::Untrusted);
    }
    Ok(file)
}

/// Splits a state file into its header and its content, after verifying the format version and the checksum.
///
/// The file has a line of JSON as its header, then the content and a newline, and then a line with the SHA-256 of all
/// that.
fn parse(mut bytes: Vec<u8>) -> Result<(Header, Vec<u8>), StateFileError> {
    let header_end = bytes.iter().position(|byte| *byte == b'\n').ok_or(StateFileError::Corrupt)?;
    let header: Header =
        serde_json::from_slice(&bytes[..header_end]).map_err(|_| StateFileError::Corrupt)?;
    if header.format != FORMAT {
        return Err(StateFileError::Format(header.format));
    }

    let checksum_start = bytes.len().saturating_sub(CHECKSUM_LENGTH);
    let (covered, checksum) = bytes.split_at(checksum_start);
    // The header and the content each end with a newline.
    let is_truncated = checksum_start < header_end + 2;
    if is_truncated || checksum != checksum_line(digest(&SHA256, covered)).as_bytes() {
        return Err(StateFileError::Corrupt);
    }

    // Keep only the content, without its newline.
    bytes.truncate(checksum_start - 1);
    bytes.drain(..=header_end);
    Ok((header, bytes))
}

/// The entry point for fuzzers.
#[cfg(feature = "testing")]
pub(crate) fn fuzz(bytes: &[u8]) {
    if let Ok((_, content)) = parse(bytes.to_vec()) {
        assert!(content.len() + CHECKSUM_LENGTH < bytes.len());
    }
}

fn checksum_line(digest: Digest) -> String {
    let digits: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    digits + "\n"
}

struct HashingWriter {
    file: File,
    hash: Context,
}

impl Write for HashingWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.hash.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn boot_id() -> io::Result<String> {
    let text = fs::read_to_string(BOOT_ID)
        .map_err(|error| io::Error::other(format!("failed to read {BOOT_ID}: {error}")))?;
    Ok(text.trim().to_owned())
}

fn seconds_since_boot() -> u64 {
    Duration::from_nanos(boot_time()).as_secs()
}

/// Lists the state files in `dir`, including half-written ones, each with the name of its instance. They are named
/// `INSTANCE.NAME.state`.
fn list(dir: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    // An unreadable directory or entry is skipped.
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let stem = name.strip_suffix(SUFFIX).or(name.strip_suffix(TEMPORARY_SUFFIX))?;
        let (instance, _) = stem.split_once('.')?;
        if instance.is_empty() {
            return None;
        }
        Some((instance.to_owned(), entry.path()))
    })
}

/// The instances that have a state file.
pub(crate) fn instances(dir: &Path) -> BTreeSet<String> {
    list(dir).map(|(instance, _)| instance).collect()
}

/// Removes all state files of an instance, and returns the result for each.
pub(crate) fn remove_all(dir: &Path, instance: &str) -> Vec<(PathBuf, io::Result<()>)> {
    let paths = list(dir).filter(|(owner, _)| owner == instance).map(|(_, path)| path);
    let paths: BTreeSet<PathBuf> = paths.collect();
    paths.into_iter().map(|path| (path.clone(), fs::remove_file(path))).collect()
}

#[cfg(test)]
mod tests {
    use sha2::{Digest as _, Sha256};

    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;
    use crate::testing::TempDir;

    fn written(dir: &TempDir) -> StateFile {
        let file = StateFile::new(dir.path(), "a", "numbers", "scope");
        file.write(&[1, 2]).unwrap();
        file
    }

    fn error(file: &StateFile) -> String {
        file.read::<Vec<u8>>().unwrap_err().to_string()
    }

    #[test]
    fn a_write_replaces_the_file_and_is_private() {
        let dir = TempDir::new();
        fs::write(dir.path().join("a.numbers.state.new"), "interrupted").unwrap();
        let file = written(&dir);
        file.write(&[3]).unwrap();
        let (value, age) = file.read::<Vec<u8>>().unwrap();
        assert_eq!(value, [3]);
        assert!(age < Duration::from_secs(60));
        assert_eq!(fs::metadata(file.path()).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn any_truncation_or_changed_byte_is_detected() {
        let dir = TempDir::new();
        let file = written(&dir);
        let bytes = fs::read(file.path()).unwrap();
        assert_eq!(parse(bytes.clone()).unwrap().1, b"[1,2]");
        for index in 0..bytes.len() {
            assert!(parse(bytes[..index].to_vec()).is_err(), "cut at {index}");
            let mut changed = bytes.clone();
            changed[index] ^= 1;
            assert!(parse(changed).is_err(), "changed at {index}");
        }
    }

    #[test]
    fn another_format_boot_or_scope_is_rejected() {
        let dir = TempDir::new();
        let file = written(&dir);
        let other = StateFile::new(dir.path(), "a", "numbers", "other");
        assert_eq!(error(&other), "it was written with other settings");
        let text = "{\"format\":1,\"boot\":\"other\",\"scope\":\"scope\",\"written\":1}\n[1]\n";
        fs::write(file.path(), format!("{text}{}\n", hex::encode(Sha256::digest(text)))).unwrap();
        assert_eq!(error(&file), "it was written before the last reboot");
        fs::write(file.path(), "{\"format\":2}\n").unwrap();
        assert_eq!(error(&file), "it has format 2, not 1");
        fs::remove_file(file.path()).unwrap();
        assert_eq!(error(&file), "it does not exist");
    }

    #[test]
    fn links_and_files_that_others_can_access_are_rejected() {
        let dir = TempDir::new();
        let file = written(&dir);
        let link = StateFile::new(dir.path(), "a", "link", "scope");
        symlink(file.path(), link.path()).unwrap();
        assert!(link.read_bytes().is_err());
        fs::set_permissions(file.path(), fs::Permissions::from_mode(0o666)).unwrap();
        assert!(matches!(file.read_bytes(), Err(StateFileError::Untrusted)));
    }

    #[test]
    fn a_failed_write_leaves_no_outdated_file() {
        let dir = TempDir::new();
        let file = written(&dir);
        assert!(file.write_with(|_| Err(io::ErrorKind::StorageFull.into())).is_err());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn removal_affects_only_the_state_files_of_one_instance() {
        let dir = TempDir::new();
        written(&dir);
        for name in ["a.nodes.state.new", "ab.nodes.state", "a.lock", "a.state"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(instances(dir.path()), ["a", "ab"].map(String::from).into());
        assert_eq!(remove_all(dir.path(), "a").iter().filter(|it| it.1.is_ok()).count(), 2);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);
    }
}
