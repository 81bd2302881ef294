//! A kubeadm wrapper that adds the flags needed in the lab, so that documented commands run unchanged.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Context, Result};

use super::release::Release;

/// The lab has no registry and no cluster DNS, and kubeadm's system verification rejects cgroup v1 and kernels
/// without a readable configuration.
const WRAPPER: &str = r#"#!/bin/sh
case "$1" in
    init) set -- "$@" --kubernetes-version VERSION --skip-phases addon/coredns ;;
    join) ;;
    *) exec PROGRAM "$@" ;;
esac
exec PROGRAM "$@" --ignore-preflight-errors SystemVerification
"#;

/// Puts the programs of a release into `directory`, which nodes have in their `PATH`.
pub(super) fn install(release: &Release, directory: &Path) -> Result<()> {
    for name in ["kubectl", "kubelet"] {
        symlink(release.program(name), directory.join(name))
            .with_context(|| format!("linking {name}"))?;
    }
    let text = WRAPPER
        .replace("VERSION", &release.version)
        .replace("PROGRAM", &release.kubeadm.display().to_string());
    let path = directory.join("kubeadm");
    fs::write(&path, text)?;
    Ok(fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?)
}

/// Extracts the control plane join command from the output of `kubeadm init`.
pub(super) fn join_command(output: &str) -> Result<String> {
    let commands = output.split("\n\n").map(str::trim);
    let mut joins = commands.filter(|text| text.starts_with("kubeadm join"));
    let found = joins.find(|text| text.contains("--control-plane"));
    Ok(found
        .with_context(|| format!("kubeadm init printed no join command:\n{output}"))?
        .to_owned())
}
