//! `kube-vip secret`

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kube_vip_quorum::transport::{Secret, Secrets};

use super::output;
use crate::host::secret_file;
use crate::text::read_file;

/// Make a new secret for the hosts to share
///
/// It protects what agents say to each other: whoever does not know it learns nothing and changes
/// nothing. Without FILE it is printed. Write it under `secret` in the configuration of each host, or
/// have `secretFile` name the file.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip secret /etc/kube-vip/secret           For root alone; the same file on all hosts
  kube-vip secret --renew /etc/kube-vip/secret   The old one counts too, until its line is removed")]
pub(super) struct SecretCommand {
    /// Write it there, for root alone to read
    file: Option<PathBuf>,

    /// Put it before the one that is there: agents take either, so hosts change one after the other
    #[arg(long, requires = "file")]
    renew: bool,
}

impl SecretCommand {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let secret = Secret::random().context("the kernel gives no random numbers")?;
        match &self.file {
            None => output::print(secret.text() + "\n"),
            Some(path) => write(path, secret, self.renew),
        }
    }
}

fn write(path: &Path, secret: Secret, renew: bool) -> anyhow::Result<()> {
    let shown = path.display();
    let text = if renew {
        let old = read_file(path).with_context(|| format!("cannot read {shown}"))?;
        let old: Secrets =
            String::from_utf8_lossy(&old).parse().with_context(|| shown.to_string())?;
        ensure!(
            old.iter().count() == 1,
            "{shown} has two secrets already: remove the old one's line on all hosts first"
        );
        old.renewed(secret).text()
    } else {
        ensure!(
            !path.exists(),
            "{shown} is there already: --renew puts a new secret before the one in it"
        );
        let above = path.parent().unwrap_or(path);
        let made = DirBuilder::new().recursive(true).mode(0o700).create(above);
        made.with_context(|| format!("cannot make {}", above.display()))?;
        Secrets::from(secret).text()
    };
    secret_file::write(path, &text).with_context(|| format!("cannot write {shown}"))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn a_secret_is_never_overwritten_and_renewed_once() {
        let dir = TempDir::new();
        let path = dir.path().join("kube-vip/secret");
        let run = |renew| {
            let command = SecretCommand { file: Some(path.clone()), renew };
            command.run().map_err(|error| format!("{error:#}"))
        };
        let lines = || -> Vec<String> {
            fs::read_to_string(&path).unwrap().lines().map(ToOwned::to_owned).collect()
        };
        assert!(run(true).unwrap_err().contains("cannot read"));
        run(false).unwrap();
        let first = lines();
        assert!(run(false).unwrap_err().contains("--renew"));
        assert_eq!((lines(), first.len()), (first.clone(), 1));
        run(true).unwrap();
        let both = lines();
        assert_eq!((both.len(), &both[1]), (2, &first[0]));
        assert!(run(true).unwrap_err().contains("has two secrets already"));
    }
}
