//! Maintains the checked-in eBPF object, which lets the agent build without an eBPF toolchain.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use crate::fingerprint::Fingerprint;
use crate::paths;
use crate::progress::note;

/// The command that regenerates the object.
const COMMAND: &str = "cargo xtask build-ebpf --save";

/// Fingerprint entries for the tools, whose versions affect the object's bytes.
const COMPILERS: [&str; 3] = ["rustc", "bpf-linker", "llvm-objcopy"];

fn directory() -> PathBuf {
    paths::root().join("kube-vip/kernel-programs")
}

fn object() -> PathBuf {
    directory().join("kube-vip-ebpf.o")
}

/// Path of the object's fingerprint.
fn list() -> PathBuf {
    directory().join("made-of")
}

/// Fingerprint of the sources, excluding tool versions.
pub(crate) fn sources() -> Result<Fingerprint> {
    let mut inputs = Fingerprint::default();
    inputs.tree("kube-vip-ebpf", &paths::bpf_workspace())?;
    inputs.tree("kube-vip-common", &paths::root().join("kube-vip-common"))?;
    // Only `[workspace.package]` affects the object: kube-vip-common inherits from it.
    let manifest = fs::read_to_string(paths::root().join("Cargo.toml")).context("Cargo.toml")?;
    let inherited = manifest.split("\n[").find(|part| part.starts_with("workspace.package]"));
    inputs.value("Cargo.toml", inherited.context("Cargo.toml has no workspace.package")?);
    // The post-processing steps also affect the object.
    for name in ["xtask/src/btf.rs", "xtask/src/lookups.rs", "xtask/src/strip.rs"] {
        inputs.file(name, &paths::root().join(name))?;
    }
    Ok(inputs)
}

/// The checked-in object, or `None` if it is missing or out of date.
pub(crate) fn fresh() -> Result<Option<Vec<u8>>> {
    let Ok(text) = fs::read_to_string(list()) else { return Ok(None) };
    let known = Fingerprint::from_text(&text).without(&COMPILERS);
    if sources()?.difference(&known).is_some() {
        return Ok(None);
    }
    Ok(fs::read(object()).ok())
}

/// Saves the object and its fingerprint.
pub(crate) fn write(programs: &[u8], made_of: &Fingerprint) -> Result<()> {
    let directory = directory();
    fs::create_dir_all(&directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    for (path, content) in [(object(), programs), (list(), made_of.to_text().as_bytes())] {
        fs::write(&path, content).with_context(|| format!("failed to write {}", path.display()))?;
    }
    Ok(())
}

/// Fails unless the checked-in object matches a fresh build.
pub(crate) fn check(programs: &[u8], made_of: &Fingerprint) -> Result<()> {
    let shown = paths::shown(&object());
    let text = fs::read_to_string(list()).unwrap_or_default();
    let known = Fingerprint::from_text(&text);
    if let Some(why) = made_of.without(&COMPILERS).difference(&known.without(&COMPILERS)) {
        bail!("{shown} is out of date: {why}; run `{COMMAND}` and commit the result");
    }
    if let Some(why) = made_of.difference(&known) {
        note(&format!(
            "{shown} was built with a different toolchain; skipping the byte comparison: {why}"
        ));
        return Ok(());
    }
    if fs::read(object()).ok().as_deref() != Some(programs) {
        bail!("{shown} differs from a fresh build; run `{COMMAND}` and commit the result");
    }
    Ok(())
}
