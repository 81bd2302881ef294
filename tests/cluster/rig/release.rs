//! A release of Kubernetes: its programs, and the images that kubeadm wants.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lab::kubernetes_program;

use super::images::{Content, Image, machine_program, save};

/// What is in one image here, by the name that it is called by.
const IN_PODS: [&str; 5] =
    ["etcd", "kube-apiserver", "kube-controller-manager", "kube-proxy", "kube-scheduler"];

/// What kube-proxy calls.
const FILTERS: [&str; 6] = [
    "iptables",
    "iptables-restore",
    "iptables-save",
    "ip6tables",
    "ip6tables-restore",
    "ip6tables-save",
];

/// Its programs are in one directory.
#[derive(Debug)]
pub(super) struct Release {
    program: PathBuf,
    pub(super) kubeadm: PathBuf,
    /// `v1.36.3`
    pub(super) version: String,
    images: Vec<String>,
}

impl Release {
    /// The one that `cargo xtask test` provides.
    pub(super) fn find() -> Result<Self> {
        let program = kubernetes_program("kubeadm")?;
        Self::with(program.clone(), program)
    }

    /// The same under the names that an older kubeadm has for its own release: what is different is in
    /// which order and through which address that one makes a cluster.
    pub(super) fn earlier() -> Result<Self> {
        Self::with(kubernetes_program("kubeadm")?, kubernetes_program("kubeadm-earlier")?)
    }

    fn with(program: PathBuf, kubeadm: PathBuf) -> Result<Self> {
        let ask = |words: &[&str]| -> Result<String> {
            let output = Command::new(&kubeadm).args(words).output().context("running kubeadm")?;
            let said = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "`kubeadm {}` failed: {said}", words.join(" "));
            Ok(String::from_utf8(output.stdout)?)
        };
        let version = ask(&["version", "-o", "short"])?.trim().to_owned();
        let images = ask(&["config", "images", "list", "--kubernetes-version", &version])?;
        let images = images.lines().map(str::to_owned).collect();
        Ok(Self { program, kubeadm, version, images })
    }

    /// One of its programs.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.program.with_file_name(name)
    }

    /// What the image is called that a Pod begins with.
    pub(super) fn pause(&self) -> Result<&str> {
        let found = self.images.iter().find(|name| name.contains("/pause:"));
        found.map(String::as_str).context("kubeadm names no image for pause")
    }

    /// The programs that Pods run; a file with many names is there once.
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

    /// Packs all its images into one file.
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

/// Where the distribution has what iptables loads for each kind of rule.
fn extensions() -> Result<PathBuf> {
    let places = ["x86_64-linux-gnu", "aarch64-linux-gnu", "."];
    let places = places.map(|place| Path::new("/usr/lib").join(place).join("xtables"));
    let found = places.into_iter().find(|path| path.is_dir());
    found.context("iptables is installed without its extensions")
}
