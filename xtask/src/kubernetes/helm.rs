//! Helm, in both major versions that users have.

use std::path::PathBuf;

use anyhow::Result;

use crate::fingerprint::Fingerprint;
use crate::progress::Step;
use crate::{child, conda, go, paths, store};

/// The name under which the tests find each release.
pub(super) const RELEASES: [(&str, &str); 2] = [("helm", "4.2.0"), ("helm3", "3.19.0")];

/// Fetches the release from conda-forge if micromamba is installed, and otherwise compiles it.
pub(super) fn program(version: &str) -> Result<PathBuf> {
    let mut inputs = Fingerprint::default();
    inputs.value("version", version);

    let major = version.split('.').next().unwrap_or_default();
    let directory = store::once(&format!("helm{major}"), &inputs, |directory| {
        if let Some(micromamba) = paths::find_program("micromamba") {
            let package = format!("kubernetes-helm={version}");
            return conda::fetch(&micromamba, &[&package], ["helm"], directory);
        }

        let mut install = go::command(&go::ensure()?);
        install.args(["install", &format!("helm.sh/helm/v{major}/cmd/helm@v{version}")]);
        let step = Step::start(&format!("compiling Helm {version}"), "once, for tests");
        child::hidden(install.env("GOBIN", directory), "compiling Helm", "helm")?;
        step.done("compiled");
        Ok(())
    })?;
    Ok(directory.join("helm"))
}
