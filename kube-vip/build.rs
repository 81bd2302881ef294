//! Compresses the eBPF object that is embedded in the agent, and finds the commit that is built.
//!
//! The script compiles nothing, so building needs no BPF toolchain. If no object exists, it embeds an empty one,
//! which the agent refuses to load.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use miniz_oxide::deflate::{CompressionLevel, compress_to_vec};

const VARIABLE: &str = "KUBE_VIP_EBPF_OBJECT";

fn main() -> io::Result<()> {
    println!("cargo:rerun-if-env-changed={VARIABLE}");
    println!("cargo:rerun-if-changed=build.rs");
    let manifest = PathBuf::from(variable("CARGO_MANIFEST_DIR")?);
    let workspace = manifest.parent().unwrap_or(&manifest);
    let metadata = commit(workspace).map(|commit| format!("+{commit:.8}")).unwrap_or_default();
    println!("cargo:rustc-env=KUBE_VIP_VERSION={}{metadata}", variable("CARGO_PKG_VERSION")?);
    let built = workspace.join("target/bpf/kube-vip-ebpf.o");
    let named = env::var_os(VARIABLE).filter(|value| !value.is_empty());
    let object = match named {
        Some(named) => workspace.join(named),
        None if built.is_file() => built,
        // Fall back to the prebuilt object shipped with the source.
        None => {
            watch_for(&built);
            manifest.join("kernel-programs/kube-vip-ebpf.o")
        }
    };

    let bytes = if object.is_file() {
        println!("cargo:rerun-if-changed={}", object.display());
        fs::read(object)?
    } else {
        watch_for(&object);
        println!(
            "cargo:warning=no eBPF object at {}: this build can be checked and tested, but \
             not started; run `cargo xtask build-ebpf`",
            object.display()
        );
        Vec::new()
    };

    let compressed = compress_to_vec(&bytes, CompressionLevel::DefaultLevel as u8);
    fs::write(PathBuf::from(variable("OUT_DIR")?).join("programs.deflate"), compressed)
}

/// From `KUBE_VIP_COMMIT`, or for a release build from the checkout.
fn commit(workspace: &Path) -> Option<String> {
    println!("cargo:rerun-if-env-changed=KUBE_VIP_COMMIT");
    if let Some(commit) = env::var("KUBE_VIP_COMMIT").ok().filter(|commit| !commit.is_empty()) {
        return Some(commit);
    }

    // A debug build would be recompiled after every commit.
    if env::var("PROFILE").ok()? != "release" {
        return None;
    }

    let rev_parse = |arguments: &[&str]| {
        // Unpacked sources may lie inside another project's repository.
        let mut git = Command::new("git");
        let output = git
            .arg("--git-dir")
            .arg(workspace.join(".git"))
            .arg("rev-parse")
            .args(arguments)
            .output()
            .ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    for name in ["HEAD", "logs/HEAD"] {
        let path = rev_parse(&["--git-path", name])?;
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    rev_parse(&["HEAD"])
}

/// Reruns this script when the object appears. Watches the directory, because watching a missing file would rebuild
/// the agent every time.
fn watch_for(object: &Path) {
    if let Some(dir) = object.parent() {
        if fs::create_dir_all(dir).is_ok() {
            println!("cargo:rerun-if-changed={}", dir.display());
        } else {
            println!("cargo:rerun-if-changed={}", object.display());
        }
    }
}

fn variable(name: &str) -> io::Result<String> {
    env::var(name).map_err(|error| io::Error::other(format!("{name}: {error}; cargo sets it")))
}
