//! Programs that are compiled from the Go modules in `tests/apiserver`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::RELEASE;
use crate::fingerprint::Fingerprint;
use crate::progress::Step;
use crate::{child, go, paths, store};

/// A Go binary to build.
#[derive(Clone, Copy, Debug)]
pub(super) struct Build {
    pub(super) name: &'static str,
    /// The Go module below `tests/apiserver`.
    module: &'static str,
    package: &'static str,
}

/// All Kubernetes components in one multi-call binary.
pub(super) const KUBERNETES: Build =
    Build { name: "kubernetes", module: "", package: "./kubernetes" };

/// Standalone etcd.
pub(super) const ETCD: Build =
    Build { name: "etcd", module: "", package: "go.etcd.io/etcd/server/v3" };

/// A leader election candidate that uses client-go.
pub(super) const CANDIDATE: Build = Build { name: "candidate", module: "", package: "./candidate" };

/// kubeadm of the oldest release that is supported.
pub(super) const EARLIER: Build =
    Build { name: "kubeadm-earlier", module: "earlier", package: "k8s.io/kubernetes/cmd/kubeadm" };

/// client-go has a package for every API group, and the candidate sends a few requests per second.
const UNOPTIMISED_CLIENT: &str = "-gcflags=k8s.io/...=-dwarf=false -N -l";

impl Build {
    /// Builds the binary if necessary and returns its path.
    pub(super) fn program(self) -> Result<PathBuf> {
        Ok(self.directory()?.join(self.name))
    }

    /// Builds the binary if necessary and returns its directory.
    pub(super) fn directory(self) -> Result<PathBuf> {
        let source = paths::root().join("tests/apiserver").join(self.module);
        let mut inputs = Fingerprint::default();
        for file in ["go.mod", "go.sum"] {
            inputs.file(file, &source.join(file))?;
        }
        if self.package.starts_with('.') {
            inputs.tree(self.name, &source.join(self.package))?;
        }
        store::once(self.name, &inputs, |made| self.compile(&source, made))
    }

    fn compile(self, source: &Path, made: &Path) -> Result<()> {
        let Self { name, package, .. } = self;
        let go = go::ensure()?;
        let is_release = name == KUBERNETES.name;
        let why = if is_release { "once; it takes 10 to 25 minutes" } else { "once, for tests" };
        let step = Step::start(&format!("compiling {name}"), why);
        let mut compile = go::command(&go);
        compile
            // Saves compile time on garbage collection and on debug information that the linker would drop.
            .envs([("GOGC", "800"), ("GOMEMLIMIT", "3GiB")])
            .args(["build", "-trimpath", "-gcflags=all=-dwarf=false"])
            .args((name == CANDIDATE.name).then_some(UNOPTIMISED_CLIENT))
            .args(["-ldflags", &format!("-s -w {}", version(source)?), "-o"])
            .arg(made.join(name))
            .arg(package)
            .current_dir(source);
        child::hidden(&mut compile, &format!("compiling {name}"), name)?;
        // Hard links, because resolving a symlink would lose the name that selects the component.
        for other in RELEASE.iter().filter(|_| is_release) {
            fs::hard_link(made.join(name), made.join(other))
                .with_context(|| format!("failed to link {other} to {name}"))?;
        }
        step.done("compiled");
        Ok(())
    }
}

/// Linker flags that set the Kubernetes version, which kubeadm and kubelet compare. Empty for other modules.
fn version(source: &Path) -> Result<String> {
    let modules = fs::read_to_string(source.join("go.mod"))?;
    let version = modules.lines().find_map(|line| {
        line.trim().trim_start_matches("require ").strip_prefix("k8s.io/kubernetes ")
    });
    // Strip a trailing comment.
    let version = version.and_then(|rest| rest.split_whitespace().next());
    let Some(version) = version else { return Ok(String::new()) };
    let mut numbers = version.trim_start_matches('v').split('.');
    let (major, minor) =
        numbers.next().zip(numbers.next()).context("invalid Kubernetes version in go.mod")?;
    let packages = ["k8s.io/component-base/version", "k8s.io/client-go/pkg/version"];
    let values = [("gitVersion", version), ("gitMajor", major), ("gitMinor", minor)];
    let flags = packages.iter().flat_map(|package| {
        values.iter().map(move |(name, value)| format!("-X {package}.{name}={value}"))
    });
    Ok(flags.collect::<Vec<_>>().join(" "))
}
