//! The binaries of a Kubernetes release, and the images that kubeadm needs.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lab::kubernetes_program;

use super::images::{Content, Image, machine_program, save};

/// The binaries that share one image layer.
const IN_PODS: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler"];

/// The iptables commands that kube-proxy runs.
const FILTERS: [&str; 6] = [
    "iptables",
    "iptables-restore",
    "iptables-save",
    "ip6tables",
    "ip6tables-restore",
    "ip6tables-save",
];

#[derive(Debug)]
pub(super) struct Release {
    program: PathBuf,
    pub(super) kubeadm: PathBuf,
    /// `v1.36.3`
    pub(super) version: String,
    images: Vec<String>,
}

impl Release {
    /// The release that `cargo xtask test` provides.
    pub(super) fn find() -> Result<Self> {
        let program = kubernetes_program("kubeadm")?;
        Self::with(program.clone(), program)
    }

    /// The same binaries with an older kubeadm and its image names. That kubeadm bootstraps in a different order and
    /// through a different address.
    pub(super) fn earlier() -> Result<Self> {
        Self::with(kubernetes_program("kubeadm")?, kubernetes_program("kubeadm-earlier")?)
    }

    fn with(program: PathBuf, kubeadm: PathBuf) -> Result<Self> {
        let ask = |words: &[&str]| -> Result<String> {
            let output = Command::new(&kubeadm).args(words).output().context("running kubeadm")?;
            let reported = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "`kubeadm {}` failed: {reported}", words.join(" "));
            Ok(String::from_utf8(output.stdout)?)
        };
        let version = ask(&["version", "-o", "short"])?.trim().to_owned();
        let images = ask(&["config", "images", "list", "--kubernetes-version", &version])?;
        let images = images.lines().map(str::to_owned).collect();
        Ok(Self { program, kubeadm, version, images })
    }

    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.program.with_file_name(name)
    }

    /// The sandbox image name.
    pub(super) fn pause(&self) -> Result<&str> {
        let found = self.images.iter().find(|name| name.contains("/pause:"));
        found.map(String::as_str).context("kubeadm names no image for pause")
    }

    /// The binaries that run in Pods. Hard-linked files are stored once.
    fn in_pods(&self) -> Result<Content> {
        let mut files = BTreeMap::<u64, Vec<&str>>::new();
        for name in IN_PODS {
            let file = self.program(name).metadata().with_context(|| format!("finding {name}"))?;
            files.entry(file.ino()).or_default().push(name);
        }
        files.values().try_fold(Content::default(), |content, names| {
            let file = self.program(names[0]);
            content.program(&file, names).libraries(&file)
        })
    }

    /// Writes all images to one archive.
    pub(super) fn pack(&self, to: &Path) -> Result<()> {
        let programs = self.in_pods()?.pack(&to.with_extension("programs"))?;
        let (nft, conntrack) = (machine_program("nft")?, machine_program("conntrack")?);
        let iptables = machine_program("iptables")?;
        let extensions = extensions()?;
        let filters = Content::default()
            .program(&nft, &["nft"])
            .program(&conntrack, &["conntrack"])
            .program(&iptables, &FILTERS)
            .libraries(&nft)?
            .libraries(&conntrack)?
            .libraries(&iptables)?
            .libraries(&extensions.join("libxt_statistic.so"))?
            .directory(&extensions)?
            .pack(&to.with_extension("filters"))?;
        let sleep = machine_program("sleep")?;
        let rest = Content::default()
            .program(&sleep, &["sleep"])
            .libraries(&sleep)?
            .pack(&to.with_extension("rest"))?;
        let image = |name: &String| {
            // `registry.k8s.io/etcd:3.6.8-0`
            let program = name.rsplit('/').next()?.split(':').next()?;
            let known = IN_PODS.into_iter().find(|known| *known == program);
            let (entry, layers) = match known {
                Some("kube-proxy") => (vec!["kube-proxy"], vec![&programs, &filters]),
                Some(program) => (vec![program], vec![&programs]),
                None if program == "pause" => (vec!["sleep", "infinity"], vec![&rest]),
                None => return None,
            };
            Some(Image { name: name.clone(), entry, layers })
        };
        save(&self.images.iter().filter_map(image).collect::<Vec<_>>(), to)
    }
}

/// The directory of the iptables extensions.
fn extensions() -> Result<PathBuf> {
    let places = ["x86_64-linux-gnu", "aarch64-linux-gnu", "."];
    let places = places.map(|place| Path::new("/usr/lib").join(place).join("xtables"));
    let found = places.into_iter().find(|path| path.is_dir());
    found.context("iptables is installed without its extensions")
}
