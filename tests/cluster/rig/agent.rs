//! Builds container images of the agent under test and, optionally, Go kube-vip.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lab::program;

use super::images::{Content, Image, save};

/// Names a prebuilt archive from `cargo xtask image`.
const ARCHIVE: &str = "KUBE_VIP_IMAGE_ARCHIVE";

/// Builds an archive with the manifests' image tag and a second tag, unless a prebuilt one is given.
pub(super) fn pack(to: &Path) -> Result<PathBuf> {
    if let Some(archive) = std::env::var_os(ARCHIVE).filter(|path| !path.is_empty()) {
        return PathBuf::from(archive)
            .canonicalize()
            .with_context(|| format!("looking for {ARCHIVE}"));
    }
    let program = program()?;
    let name = name(&program)?;
    let layer = Content::default()
        .file("kube-vip", &program)
        .libraries(&program)?
        .pack(&to.with_extension("layer"))?;
    let image = |name| Image { name, entry: vec!["/kube-vip"], layers: vec![&layer] };
    save(&[image(format!("{name}-again")), image(name)], to)?;
    Ok(to.to_owned())
}

/// The image name for Go kube-vip.
pub(super) const GO: &str = "docker.io/library/kube-vip-go:tests";

/// The Go kube-vip binary, if `KUBE_VIP_GO` is set.
pub(super) fn go_program() -> Option<PathBuf> {
    std::env::var_os("KUBE_VIP_GO").filter(|path| !path.is_empty()).map(PathBuf::from)
}

pub(super) fn pack_go(program: &Path, to: &Path) -> Result<PathBuf> {
    let layer = Content::default()
        .file("kube-vip", program)
        .libraries(program)?
        .pack(&to.with_extension("layer"))?;
    save(&[Image { name: GO.to_owned(), entry: vec!["/kube-vip"], layers: vec![&layer] }], to)?;
    Ok(to.to_owned())
}

/// The image name in generated manifests.
fn name(program: &Path) -> Result<String> {
    let words = "kubeadm init --interface eth0 --address 10.0.0.1 --controlplane --arp";
    let output = Command::new(program).args(words.split(' ')).output()?;
    let reported = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "`kube-vip {words}` failed: {reported}");
    let manifest = String::from_utf8(output.stdout)?;
    let name = manifest.lines().find_map(|line| line.trim().strip_prefix("image: "));
    Ok(name.context("a manifest without an image")?.trim_matches('"').to_owned())
}
