//! Finds or downloads the Go toolchain that builds Kubernetes for the tests.

use std::env::consts::ARCH;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::progress::Step;
use crate::{child, paths};

/// The version to download; any installed patch release of it is accepted. Go 1.27 changes JSON decoding, which
/// breaks API publishing in kube-apiserver 1.36.
const VERSION: &str = "1.26.8";

/// Finds Go of any version, which suffices to download the right one.
pub(crate) fn any() -> Option<PathBuf> {
    let usual = PathBuf::from("/usr/local/go/bin/go");
    paths::find_program("go").or_else(|| usual.is_file().then_some(usual))
}

/// Returns a compatible Go, downloading it as a module if necessary.
pub(crate) fn ensure() -> Result<PathBuf> {
    let Some(go) = any() else {
        bail!(
            "Go not found; install any version (Debian: golang-go), which will download {VERSION}"
        );
    };
    let version = child::output(command(&go).arg("version"))?;
    if fits(&version) {
        return Ok(go);
    }
    fetch(&go, version.trim())
}

/// A `go` command with toolchain switching and VCS stamping disabled.
pub(crate) fn command(go: &Path) -> Command {
    let mut command = Command::new(go);
    command.env("GOTOOLCHAIN", "local").env("GOFLAGS", "-buildvcs=false").env_remove("GOROOT");
    command
}

/// Whether output such as `go version go1.26.8 linux/amd64` has the required minor version.
fn fits(version: &str) -> bool {
    let minor = |version: &str| version.splitn(3, '.').take(2).collect::<Vec<_>>().join(".");
    let found = version.split_whitespace().find_map(|word| word.strip_prefix("go1."));
    found.is_some_and(|found| minor(&format!("1.{found}")) == minor(VERSION))
}

fn fetch(go: &Path, old: &str) -> Result<PathBuf> {
    let arch = match ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => {
            bail!(
                "{old} cannot build the test API server, and no download is available for {other}"
            )
        }
    };
    let module = format!("golang.org/toolchain@v0.0.1-go{VERSION}.linux-{arch}");
    let step = Step::start(&format!("fetching Go {VERSION}"), &format!("found {old}"));
    let mut download = command(go);
    download.args(["mod", "download", "-json", &module]).current_dir("/");
    download.env("GOFLAGS", "-modcacherw").env("GO111MODULE", "on");
    let answer = child::output(&mut download).with_context(|| {
        format!("failed to download Go {VERSION}; install it from https://go.dev/dl")
    })?;
    let directory = answer.lines().find_map(|line| line.trim().strip_prefix("\"Dir\": \""));
    let directory = directory.and_then(|rest| rest.split('"').next()).context("no directory")?;
    let directory = Path::new(directory);
    unpacked(directory)?;
    let go = directory.join("bin/go");
    let version = child::output(command(&go).arg("version"))?;
    step.done(version.trim());
    Ok(go)
}

/// Restores execute permissions and nested `go.mod` files, which module archives cannot hold. Go does the same for
/// its own toolchain downloads.
fn unpacked(directory: &Path) -> Result<()> {
    let entries = fs::read_dir(directory)
        .with_context(|| format!("failed to read {}", directory.display()))?
        .collect::<Result<Vec<_>, _>>()?;
    for entry in entries {
        let path = entry.path();
        if entry.file_type()?.is_dir() {
            unpacked(&path)?;
        } else if entry.file_name() == "_go.mod" {
            fs::copy(&path, path.with_file_name("go.mod"))?;
        } else if ["bin", "tool"]
            .iter()
            .any(|dir| path.components().any(|it| it.as_os_str() == *dir))
        {
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::fits;

    #[test]
    fn only_the_same_minor_version_fits() {
        assert!(fits("go version go1.26.8 linux/amd64"));
        assert!(fits("go version go1.26 linux/amd64"));
        assert!(!fits("go version go1.27.1 linux/amd64"));
        assert!(!fits("go version go1.2.6 linux/amd64"));
        assert!(!fits("go version go1.19.8 linux/amd64"));
    }
}
