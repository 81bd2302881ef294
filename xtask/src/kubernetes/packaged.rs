//! Fetches Kubernetes binaries from conda-forge if micromamba is installed.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};

use super::RELEASE;
use super::compiled::ETCD;
use crate::fingerprint::Fingerprint;
use crate::progress::note;
use crate::{conda, paths, store};

/// Excludes etcd, whose conda-forge version is too old.
const PACKAGES: [&str; 3] =
    ["kubernetes-client=1.34.3", "kubernetes-node=1.34.3", "kubernetes-server=1.34.3"];

/// The last release without `appArmorProfile`.
const EARLIER_SERVER: &str = "kubernetes-server=1.29.4";

/// The API server of Kubernetes 1.29; `None` if it cannot be fetched.
pub(super) fn earlier_api_server() -> Option<PathBuf> {
    const PROGRAM: &str = "kube-apiserver";
    let micromamba = paths::find_program("micromamba")?;

    let mut inputs = Fingerprint::default();
    inputs.value("packages", EARLIER_SERVER);
    let directory = store::once("earlier-server", &inputs, |directory| {
        conda::fetch(&micromamba, &[EARLIER_SERVER], [PROGRAM], directory)
    });

    match directory {
        Ok(directory) => Some(directory.join(PROGRAM)),
        Err(error) => {
            note(&format!("failed to fetch {EARLIER_SERVER}: {error:#}"));
            None
        }
    }
}

/// The directory with Kubernetes binaries; `None` if they cannot be fetched.
pub(super) fn directory() -> Result<Option<PathBuf>> {
    let Some(micromamba) = paths::find_program("micromamba") else { return Ok(None) };
    let etcd = ETCD.program()?;
    let mut inputs = Fingerprint::default();
    inputs.value("packages", &PACKAGES.join(" "));
    inputs.value("etcd", &etcd.display().to_string());
    let kept = store::once("packages", &inputs, |made| {
        let programs = RELEASE.into_iter().filter(|name| *name != ETCD.name);
        conda::fetch(&micromamba, &PACKAGES, programs, made)?;
        fs::hard_link(&etcd, made.join(ETCD.name)).context("failed to link etcd")
    });
    Ok(kept.inspect_err(|error| note(&format!("building from source instead: {error:#}"))).ok())
}
