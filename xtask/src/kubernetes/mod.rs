//! Provides Kubernetes binaries for the tests, as symlinks in `target/kubernetes`. Those in `PATH` are never
//! used, because results would depend on their versions.

mod compiled;
mod helm;
mod packaged;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use self::compiled::{CANDIDATE, EARLIER, KUBERNETES};
use crate::paths;
use crate::progress::note;

/// Binaries for tests without nodes. Any release will do.
const CONTROL_PLANE: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kubectl"];

/// Binaries for a full cluster. Tests look for them in kubeadm's directory.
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

/// The Kubernetes release to test against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Release {
    /// The version pinned in `tests/apiserver`, built from source.
    Newest,
    /// Prebuilt packages if available, otherwise `Newest`.
    Quickest,
}

/// The binaries of one release, fetched or built on demand.
pub(crate) struct Programs {
    links: PathBuf,
    packaged: Option<PathBuf>,
}

impl Programs {
    /// Provides the control plane binaries.
    pub(crate) fn ensure(release: Release) -> Result<Self> {
        let links = paths::target().join("kubernetes");
        fs::create_dir_all(&links)
            .with_context(|| format!("failed to create {}", links.display()))?;
        let packaged = if release == Release::Quickest { packaged::directory()? } else { None };
        let programs = Self { links, packaged };
        for name in CONTROL_PLANE {
            programs.link(&programs.own(name)?, name)?;
        }
        programs.link(&CANDIDATE.program()?, CANDIDATE.name)?;
        let server = fs::read_link(programs.links.join("kube-apiserver"))?;
        note(&format!("the tests' API server is {}", server.display()));
        Ok(programs)
    }

    /// The directory of symlinks.
    pub(crate) fn directory(&self) -> &Path {
        &self.links
    }

    pub(crate) fn add_helm(&self) -> Result<()> {
        helm::RELEASES
            .iter()
            .try_for_each(|(name, version)| self.link(&helm::program(version)?, name))
    }

    pub(crate) fn add_kubeadm(&self) -> Result<()> {
        self.link(&self.own("kubeadm")?, "kubeadm")
    }

    /// Adds kubeadm of the oldest release that is supported.
    pub(crate) fn add_earlier_kubeadm(&self) -> Result<()> {
        self.link(&EARLIER.program()?, EARLIER.name)
    }

    /// Adds the API server of Kubernetes 1.29. One test needs it, which is not worth compiling it for.
    pub(crate) fn add_earlier_api_server(&self) -> Result<()> {
        const NAME: &str = "kube-apiserver-1.29";

        let Some(program) = packaged::earlier_api_server() else {
            note("manifests are not tested on Kubernetes 1.29, which needs micromamba");
            return Ok(());
        };
        self.link(&program, NAME)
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
        symlink(&program, &at).with_context(|| format!("failed to link {}", at.display()))
    }
}
