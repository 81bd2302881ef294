//! Kubernetes' own programs for the tests: found, or compiled from `tests/apiserver`.

use std::collections::BTreeSet;
use std::collections::hash_map::DefaultHasher;
use std::env;
use std::fs::{self, File};
use std::hash::{Hash as _, Hasher as _};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};

use crate::fingerprint::Fingerprint;
use crate::progress::{Step, note};
use crate::{child, go, paths};

/// A directory that holds etcd and kube-apiserver, as other tools for tests of controllers use it.
const ASSETS: &str = "KUBEBUILDER_ASSETS";

/// What a control plane without nodes is made of, and what administers it; another release does as well.
const CONTROL_PLANE: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kubectl"];

/// What a cluster needs besides.
const NODE: [&str; 4] = ["kubeadm", "kubectl", "kubelet", "kube-scheduler"];

/// A program that is compiled.
#[derive(Clone, Copy, Debug)]
struct Build {
    name: &'static str,
    /// The Go module below `tests/apiserver`.
    module: &'static str,
    package: &'static str,
}

/// All of the above are one program, which goes by the name that it is called by.
const KUBERNETES: Build = Build { name: "kubernetes", module: "", package: "./kubernetes" };

/// A participant in elections that is client-go's own.
const CANDIDATE: Build = Build { name: "candidate", module: "", package: "./candidate" };

/// What installs charts. Its libraries are of the versions that Kubernetes has, as far as it takes them, so
/// that most of them are compiled already.
const HELM: Build = Build { name: "helm", module: "helm", package: "helm.sh/helm/v3/cmd/helm" };

/// kubeadm of the oldest release that is supported.
const EARLIER: Build =
    Build { name: "kubeadm-earlier", module: "earlier", package: "k8s.io/kubernetes/cmd/kubeadm" };

/// How long a build that no checkout asks for is kept.
const KEPT: Duration = Duration::from_hours(30 * 24);

/// The directory that has what tests of single programs need. What is in `KUBEBUILDER_ASSETS` or in
/// `PATH` is taken from there.
pub(crate) fn ensure() -> Result<PathBuf> {
    let directory = directory()?;
    for name in CONTROL_PLANE {
        let program = match provided(name) {
            Some(program) => program,
            None => built(KUBERNETES)?.join(name),
        };
        link(&program, &directory.join(name))?;
    }
    link(&built(CANDIDATE)?.join(CANDIDATE.name), &directory.join(CANDIDATE.name))?;
    note(&format!("Kubernetes' programs are there: {}", paths::shown(&directory)));
    Ok(directory)
}

/// Puts there what installs charts.
pub(crate) fn ensure_helm() -> Result<()> {
    let program = match provided(HELM.name) {
        Some(program) => program,
        None => built(HELM)?.join(HELM.name),
    };
    link(&program, &directory()?.join(HELM.name))
}

/// Puts there what makes clusters of them, too. That is compiled whatever is provided: all of a
/// cluster is of one release.
pub(crate) fn ensure_nodes() -> Result<()> {
    let (directory, built) = (directory()?, built(KUBERNETES)?);
    NODE.iter().try_for_each(|name| link(&built.join(name), &directory.join(name)))
}

/// The same for a cluster that an older kubeadm makes.
pub(crate) fn ensure_earlier() -> Result<()> {
    link(&built(EARLIER)?.join(EARLIER.name), &directory()?.join(EARLIER.name))
}

fn directory() -> Result<PathBuf> {
    let directory = paths::target().join("kubernetes");
    fs::create_dir_all(&directory)
        .with_context(|| format!("cannot make {}", directory.display()))?;
    Ok(directory)
}

/// Where a program is, which is compiled once for all checkouts on this machine.
fn built(build: Build) -> Result<PathBuf> {
    let Build { name, module, package } = build;
    let source = paths::root().join("tests/apiserver").join(module);
    let mut inputs = Fingerprint::default();
    for file in ["go.mod", "go.sum"] {
        inputs.file(file, &source.join(file))?;
    }
    if package.starts_with('.') {
        inputs.tree(name, &source.join(package))?;
    }
    let mut hasher = DefaultHasher::new();
    inputs.to_text().hash(&mut hasher);
    let cache = cache()?;
    let built = cache.join(format!("{name}-{:016x}", hasher.finish()));
    // Two checkouts may want it at once; the second finds it when the first is done.
    let lock = File::create(cache.join("lock"))?;
    lock.lock().with_context(|| format!("cannot lock {}", cache.display()))?;
    if built.is_dir() {
        File::open(&built)?.set_modified(SystemTime::now())?;
        return Ok(built);
    }
    clear(&cache)?;
    let go = go::ensure()?;
    let made = cache.join("new");
    let _ = fs::remove_dir_all(&made);
    fs::create_dir_all(&made)?;
    let step = Step::start(
        &format!("compiling {name}"),
        "for tests with real API servers and clusters; all of Kubernetes takes 10 to 25 minutes \
         the first time",
    );
    let mut compile = go::command(&go);
    compile
        // The compiler would spend much of its time on garbage, and on debug information that the linker drops.
        .envs([("GOGC", "800"), ("GOMEMLIMIT", "3GiB")])
        .args(["build", "-trimpath", "-gcflags=all=-dwarf=false"])
        .args(["-ldflags", &format!("-s -w {}", version(&source)?), "-o"])
        .arg(made.join(name))
        .arg(package)
        .current_dir(&source);
    child::hidden(&mut compile, &format!("compiling {name}"), name)?;
    if name == KUBERNETES.name {
        // Not symbolic links: whoever resolves one would lose the name, which says what program it is.
        let names: BTreeSet<_> = CONTROL_PLANE.iter().chain(&NODE).collect();
        for other in names {
            fs::hard_link(made.join(name), made.join(other))
                .with_context(|| format!("cannot call {name} {other} too"))?;
        }
    }
    fs::rename(&made, &built).with_context(|| format!("cannot make {}", built.display()))?;
    step.done(&built.display().to_string());
    Ok(built)
}

/// Kubernetes' programs know their version from the linker alone; kubeadm and kubelet compare them. Other
/// programs are told none.
fn version(source: &Path) -> Result<String> {
    let modules = fs::read_to_string(source.join("go.mod"))?;
    let version = modules.lines().find_map(|line| {
        line.trim().trim_start_matches("require ").strip_prefix("k8s.io/kubernetes ")
    });
    // A remark may follow.
    let version = version.and_then(|rest| rest.split_whitespace().next());
    let Some(version) = version else { return Ok(String::new()) };
    let mut numbers = version.trim_start_matches('v').split('.');
    let (major, minor) = numbers.next().zip(numbers.next()).context("a release of two numbers")?;
    let packages = ["k8s.io/component-base/version", "k8s.io/client-go/pkg/version"];
    let values = [("gitVersion", version), ("gitMajor", major), ("gitMinor", minor)];
    let flags = packages.iter().flat_map(|package| {
        values.iter().map(move |(name, value)| format!("-X {package}.{name}={value}"))
    });
    Ok(flags.collect::<Vec<_>>().join(" "))
}

/// Where everything is kept that takes long to make and does not depend on the checkout.
pub(crate) fn cache() -> Result<PathBuf> {
    let named = env::var_os("XDG_CACHE_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let home = || env::home_dir().map(|home| home.join(".cache"));
    let directory = named.or_else(home).unwrap_or_else(paths::target).join("kube-vip");
    fs::create_dir_all(&directory)
        .with_context(|| format!("cannot make {}", directory.display()))?;
    Ok(directory)
}

/// Removes builds of checkouts that are long gone.
fn clear(cache: &Path) -> Result<()> {
    for entry in cache.read_dir()? {
        let entry = entry?;
        let ours = entry.file_type()?.is_dir();
        let old = entry.metadata()?.modified()?.elapsed().is_ok_and(|age| age > KEPT);
        if ours && old {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

fn provided(name: &str) -> Option<PathBuf> {
    let assets = env::var_os(ASSETS).filter(|value| !value.is_empty()).map(PathBuf::from);
    let asset = assets.map(|directory| directory.join(name)).filter(|path| path.is_file());
    asset.or_else(|| paths::find_program(name))
}

fn link(program: &Path, at: &Path) -> Result<()> {
    let program = program.canonicalize()?;
    if fs::read_link(at).is_ok_and(|old| old == program) {
        return Ok(());
    }
    let _ = fs::remove_file(at);
    symlink(&program, at).with_context(|| format!("cannot link {}", at.display()))
}
