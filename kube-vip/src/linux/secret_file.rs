//! Writes secret files, and checks that only root can read them.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;

/// Writes a file atomically, with mode 0600.
pub(crate) fn write(path: &Path, text: &str) -> io::Result<()> {
    let mut name = path.file_name().ok_or(io::ErrorKind::IsADirectory)?.to_owned();
    name.push(".new");
    let temporary = path.with_file_name(name);

    // An interrupted write may have left the temporary file.
    if let Err(error) = fs::remove_file(&temporary)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }

    let mut file =
        fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

/// Returns a warning with a remedy if the file exists and users other than root can read it.
pub(crate) fn exposure(path: &Path) -> Option<String> {
    const READ: u32 = 0o4;
    const ENTER: u32 = 0o1;

    let location = fs::canonicalize(path).ok()?;
    let mut parents = location.ancestors().skip(1);
    let is_exposed = others_may(&location, READ) && parents.all(|parent| others_may(parent, ENTER));
    if !is_exposed {
        return None;
    }

    let path = path.display();
    let mode = fs::metadata(&location).map_or(0, |metadata| metadata.mode() & 0o777);
    Some(format!(
        "{path} has mode {mode:04o}: other users of this host can read the secret and use \
         it to take over every VIP; run `chmod 600 {path}`"
    ))
}

/// Whether users other than root have a permission on `path`. `others_bit` is the mode bit that grants it to "others",
/// such as `0o4` for reading.
fn others_may(path: &Path, others_bit: u32) -> bool {
    let Ok(metadata) = fs::metadata(path) else { return false };
    // The group's bit is three places higher. It does not count for group 0, which is assumed to contain only root.
    let group_bit = if metadata.gid() == 0 { 0 } else { others_bit << 3 };
    metadata.mode() & (others_bit | group_bit) != 0
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, chown};

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn a_written_file_is_always_private_to_root() {
        let dir = TempDir::new();
        let path = dir.path().join("secret");
        for text in ["one", "two"] {
            fs::write(dir.path().join("secret.new"), "of a write that was interrupted").unwrap();
            write(&path, text).unwrap();
            let mode = fs::metadata(&path).unwrap().mode();
            assert_eq!((fs::read_to_string(&path).unwrap().as_str(), mode & 0o777), (text, 0o600));
            fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_readable_file_is_reported_with_a_remedy() {
        let dir = TempDir::new();
        let inner = dir.path().join("inner");
        let group = Some(12345);
        let path = inner.join("secret");
        fs::create_dir(&inner).unwrap();
        fs::write(&path, "x").unwrap();
        let set = |path: &Path, mode| {
            fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
        };
        for (above, mode, owners, open) in [
            (0o755, 0o644, None, true),
            (0o755, 0o604, None, true),
            (0o755, 0o600, None, false),
            // The parent directory blocks access.
            (0o700, 0o644, None, false),
            (0o755, 0o640, group, true),
            (0o755, 0o640, Some(0), false),
        ] {
            if owners.is_some() {
                chown(&path, None, owners).unwrap();
            }
            set(&inner, above);
            set(&path, mode);
            let found = exposure(&path);
            assert_eq!(found.is_some(), open, "{above:o} {mode:o} {owners:?}: {found:?}");
            let named =
                found.is_none_or(|it| it.contains(&format!("chmod 600 {}", path.display())));
            assert!(named);
        }
        assert_eq!(exposure(&dir.path().join("none")), None);
    }
}
