//! The files shared by the deb and rpm packages.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use flate2::{Compression, GzBuilder};

use crate::{child, paths};

/// The systemd unit, as written for manual installation.
pub(super) const UNIT: &str = "manifests/kube-vip.service";

/// A symbolic link to the program, by which kubectl finds its plugin.
pub(super) const KUBECTL_PLUGIN: &str = "usr/bin/kubectl-vip";

/// Subcommands with a man page. The empty name is the main page.
const MAN_PAGES: [&str; 15] = [
    "",
    "start",
    "manager",
    "status",
    "explain",
    "manifest",
    "cleanup",
    "check",
    "doctor",
    "top",
    "capture",
    "server",
    "reload",
    "upgrade",
    "uninstall",
];

pub(super) struct File {
    /// Relative to `/`.
    pub(super) path: String,
    pub(super) content: Vec<u8>,
    pub(super) is_program: bool,
}

pub(super) struct Content {
    pub(super) files: Vec<File>,
}

impl Content {
    pub(super) fn new(agent: &[u8], texts: &[(String, Vec<u8>)]) -> Self {
        let program =
            File { path: "usr/bin/kube-vip".to_owned(), content: agent.to_vec(), is_program: true };
        let text = |(path, content): &(String, Vec<u8>)| File {
            path: path.clone(),
            content: content.clone(),
            is_program: false,
        };
        Self { files: std::iter::once(program).chain(texts.iter().map(text)).collect() }
    }

    /// Installed size in bytes.
    pub(super) fn size(&self) -> usize {
        self.files.iter().map(|file| file.content.len()).sum()
    }
}

/// Generates the systemd unit, sample configuration, licence, completions and man pages.
pub(super) fn texts(program: &Path) -> Result<Vec<(String, Vec<u8>)>> {
    let output = |words: &[&str]| -> Result<Vec<u8>> {
        Ok(child::output(Command::new(program).args(words))?.into_bytes())
    };
    let unit = std::fs::read_to_string(paths::root().join(UNIT)).context(UNIT)?;
    // Use the packaged binary's path, and drop the manual installation instructions.
    let unit = unit.replace("/usr/local/bin/", "/usr/bin/");
    let unit: Vec<&str> = unit.lines().skip_while(|line| line.starts_with('#')).collect();
    let mut texts = vec![
        (
            "usr/lib/systemd/system/kube-vip.service".to_owned(),
            format!("{}\n", unit.join("\n")).into(),
        ),
        ("usr/share/doc/kube-vip/config.yaml".to_owned(), output(&["sample", "config"])?),
        (
            "usr/share/doc/kube-vip/copyright".to_owned(),
            std::fs::read(paths::root().join("LICENSE"))?,
        ),
        (
            "usr/share/bash-completion/completions/kube-vip".to_owned(),
            output(&["completion", "bash"])?,
        ),
        ("usr/share/zsh/site-functions/_kube-vip".to_owned(), output(&["completion", "zsh"])?),
        (
            "usr/share/fish/vendor_completions.d/kube-vip.fish".to_owned(),
            output(&["completion", "fish"])?,
        ),
    ];
    for page in MAN_PAGES {
        let words: Vec<&str> = ["man", page].into_iter().filter(|word| !word.is_empty()).collect();
        let name = if page.is_empty() { "kube-vip".to_owned() } else { format!("kube-vip-{page}") };
        texts.push((format!("usr/share/man/man8/{name}.8.gz"), zipped(&output(&words)?)?));
    }
    texts.sort();
    Ok(texts)
}

/// Compresses with gzip, omitting the name and timestamp for reproducibility.
pub(super) fn zipped(content: &[u8]) -> Result<Vec<u8>> {
    let mut gzip = GzBuilder::new().write(Vec::new(), Compression::best());
    gzip.write_all(content)?;
    Ok(gzip.finish()?)
}
