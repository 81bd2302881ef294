//! Fetches programs from conda-forge with micromamba.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::child;
use crate::progress::Step;

/// Copies programs out of a temporary environment, which they must not depend on.
pub(crate) fn fetch<'a>(
    micromamba: &Path,
    packages: &[&str],
    programs: impl IntoIterator<Item = &'a str>,
    directory: &Path,
) -> Result<()> {
    let step = Step::start("fetching from conda-forge", &packages.join(" "));
    let root = directory.join("micromamba");
    let prefix = root.join("tests");
    let mut create = Command::new(micromamba);
    create.args(["create", "--yes", "--override-channels", "--channel", "conda-forge"]);
    create.arg("--root-prefix").arg(&root).arg("--prefix").arg(&prefix).args(packages);
    child::hidden(&mut create, "micromamba create", "micromamba")?;
    for name in programs {
        fs::copy(prefix.join("bin").join(name), directory.join(name))
            .with_context(|| format!("the packages have no {name}"))?;
    }
    fs::remove_dir_all(&root).with_context(|| format!("failed to remove {}", root.display()))?;
    step.done("fetched");
    Ok(())
}
