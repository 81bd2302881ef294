//! Checks that only root can change a file, before the agent runs it or the commands in it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{self, Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};

/// The search path for commands.
pub(crate) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Finds a program that only root can change.
pub(crate) fn program(name: &str) -> anyhow::Result<PathBuf> {
    let mut candidates = PATH.split(':').map(|directory| Path::new(directory).join(name));
    let path = candidates
        .find(|path| is_executable(path))
        .with_context(|| format!("{name} does not exist or is not executable"))?;

    check(&path)?;
    Ok(path)
}

fn is_executable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.is_file() && metadata.mode() & 0o111 != 0)
}

/// Checks that only root can change the file at `path`: it, and every directory and symbolic link on the way to it,
/// must be owned by root and not be writable by others. The error names a remedy.
pub(crate) fn check(path: &Path) -> anyhow::Result<()> {
    let failed = |error| anyhow!("failed to inspect {}: {error}", path.display());

    // This fails on a loop of symbolic links, which would make the recursion below endless.
    fs::metadata(path).map_err(failed)?;
    let absolute = path::absolute(path).map_err(failed)?;

    // Walk from the root directory down to the file.
    let ancestors: Vec<&Path> = absolute.ancestors().collect();
    for ancestor in ancestors.into_iter().rev() {
        let metadata = fs::symlink_metadata(ancestor).map_err(failed)?;
        let shown = ancestor.display();
        ensure!(metadata.uid() == 0, "{shown} is not owned by root; run `chown root {shown}`");

        if metadata.is_symlink() {
            // A relative target starts at the link's directory.
            let target = fs::read_link(ancestor).map_err(failed)?;
            check(&ancestor.with_file_name(target))?;
        } else if can_be_changed_by_others(&metadata) {
            bail!("{shown} is writable by other users; run `chmod go-w {shown}`");
        }
    }
    Ok(())
}

/// Whether users other than root can write to a file of root, or replace root's files in a directory.
fn can_be_changed_by_others(metadata: &fs::Metadata) -> bool {
    // Group 0 is assumed to contain only root.
    let foreign_write_bits =
        if metadata.gid() == 0 { libc::S_IWOTH } else { libc::S_IWOTH | libc::S_IWGRP };
    // In a sticky directory such as /tmp, others cannot replace root's files.
    let is_sticky = metadata.is_dir() && metadata.mode() & libc::S_ISVTX != 0;
    metadata.mode() & foreign_write_bits != 0 && !is_sticky
}
