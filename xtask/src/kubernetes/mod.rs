//! Kubernetes' own programs for the tests, as links in `target/kubernetes`.

mod compiled;
mod packaged;
mod store;

use std::env;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use self::compiled::{CANDIDATE, EARLIER, HELM, KUBERNETES};
pub(crate) use self::store::cache;
use crate::paths;
use crate::progress::note;

/// A directory that holds etcd and kube-apiserver, as other tools for tests of controllers use it.
const ASSETS: &str = "KUBEBUILDER_ASSETS";

/// What a control plane without nodes is made of, and what administers it; another release does as well.
const CONTROL_PLANE: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kubectl"];

/// What a cluster is made of. Its tests find the others beside kubeadm.
const RELEASE: [&str; 8] = [
    "etcd",
    "kube-apiserver",
    "kube-controller-manager",
    "kube-proxy",
    "kube-scheduler",
    "kubeadm",
    "kubectl",
    "kubelet",
];

/// Which release it is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// The one that `tests/apiserver` names, compiled.
    Newest,
    /// A packaged one where that can be had, or else the newest.
    Quickest,
}

/// The programs of a release, made ready as they are asked for.
pub(crate) struct Programs {
    links: PathBuf,
    packaged: Option<PathBuf>,
}

impl Programs {
    /// Has what tests of single programs need. What is in `KUBEBUILDER_ASSETS` or in `PATH` is taken from there.
    pub(crate) fn ensure(release: Release) -> Result<Self> {
        let links = paths::target().join("kubernetes");
        fs::create_dir_all(&links).with_context(|| format!("cannot make {}", links.display()))?;
        let packaged = if release == Release::Quickest { packaged::directory()? } else { None };
        let programs = Self { links, packaged };
        for name in CONTROL_PLANE {
            programs.link(&provided(name).map_or_else(|| programs.own(name), Ok)?, name)?;
        }
        programs.link(&CANDIDATE.program()?, CANDIDATE.name)?;
        let server = fs::read_link(programs.links.join("kube-apiserver"))?;
        note(&format!("the tests' API server is {}", server.display()));
        Ok(programs)
    }

    /// The directory that has them.
    pub(crate) fn directory(&self) -> &Path {
        &self.links
    }

    /// Adds what installs charts.
    pub(crate) fn add_helm(&self) -> Result<()> {
        let packaged = || Some(self.packaged.as_ref()?.join(HELM.name));
        let program = provided(HELM.name).or_else(packaged).map_or_else(|| HELM.program(), Ok)?;
        self.link(&program, HELM.name)
    }

    /// Adds what makes clusters, whatever is provided: all of a cluster is of one release.
    pub(crate) fn add_kubeadm(&self) -> Result<()> {
        self.link(&self.own("kubeadm")?, "kubeadm")
    }

    /// Adds kubeadm of the oldest release that is supported.
    pub(crate) fn add_earlier_kubeadm(&self) -> Result<()> {
        self.link(&EARLIER.program()?, EARLIER.name)
    }

    fn own(&self, name: &str) -> Result<PathBuf> {
        Ok(self.packaged.clone().map_or_else(|| KUBERNETES.directory(), Ok)?.join(name))
    }

    fn link(&self, program: &Path, name: &str) -> Result<()> {
        let (program, at) = (program.canonicalize()?, self.links.join(name));
        if fs::read_link(&at).is_ok_and(|old| old == program) {
            return Ok(());
        }
        let _ = fs::remove_file(&at);
        symlink(&program, &at).with_context(|| format!("cannot link {}", at.display()))
    }
}

fn provided(name: &str) -> Option<PathBuf> {
    let assets = env::var_os(ASSETS).filter(|value| !value.is_empty()).map(PathBuf::from);
    let asset = assets.map(|directory| directory.join(name)).filter(|path| path.is_file());
    asset.or_else(|| paths::find_program(name))
}
