//! Fetches Kubernetes binaries from conda-forge if micromamba is installed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::compiled::{ETCD, HELM};
use super::{RELEASE, store};
use crate::fingerprint::Fingerprint;
use crate::progress::{Step, note};
use crate::{child, paths};

/// Excludes etcd, whose conda-forge version is too old.
const PACKAGES: [&str; 4] = [
    "kubernetes-client=1.34.3",
    "kubernetes-node=1.34.3",
    "kubernetes-server=1.34.3",
    "kubernetes-helm=3.19.0",
];

/// The directory with Kubernetes and Helm binaries; `None` if they cannot be fetched.
pub(super) fn directory() -> Result<Option<PathBuf>> {
    let Some(micromamba) = paths::find_program("micromamba") else { return Ok(None) };
    let etcd = ETCD.program()?;
    let mut inputs = Fingerprint::default();
    inputs.value("packages", &PACKAGES.join(" "));
    inputs.value("etcd", &etcd.display().to_string());
    let kept = store::once("packages", &inputs, |made| {
        fetch(&micromamba, made)?;
        fs::hard_link(&etcd, made.join(ETCD.name)).context("failed to link etcd")
    });
    Ok(kept.inspect_err(|error| note(&format!("building from source instead: {error:#}"))).ok())
}

/// Copies the binaries out of a temporary conda environment, which they do not depend on.
fn fetch(micromamba: &Path, made: &Path) -> Result<()> {
    let step = Step::start("fetching from conda-forge", &PACKAGES.join(" "));
    let root = made.join("micromamba");
    let prefix = root.join("tests");
    let mut create = Command::new(micromamba);
    create.args(["create", "--yes", "--override-channels", "--channel", "conda-forge"]);
    create.arg("--root-prefix").arg(&root).arg("--prefix").arg(&prefix).args(PACKAGES);
    child::hidden(&mut create, "micromamba create", "micromamba")?;
    for name in RELEASE.iter().filter(|name| **name != ETCD.name).chain([&HELM.name]) {
        fs::copy(prefix.join("bin").join(name), made.join(name))
            .with_context(|| format!("the packages have no {name}"))?;
    }
    fs::remove_dir_all(&root).with_context(|| format!("failed to remove {}", root.display()))?;
    step.done("fetched");
    Ok(())
}
