//! `kube-vip secret`: generates and rotates the shared secret.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use kube_vip_quorum::transport::{Secret, Secrets};

use super::output;
use crate::linux::secret_file;
use crate::text::read_file;

/// Generate a shared secret for the hosts
///
/// The secret encrypts and authenticates traffic between agents. Without FILE, it is printed. Set it as `secret` in
/// each host's configuration, or point `secretFile` at the file.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  kube-vip secret /etc/kube-vip/secret           Create the file, then copy it to all hosts
  kube-vip secret --renew /etc/kube-vip/secret   Rotate; the old line stays valid until removed")]
pub(super) struct SecretCommand {
    /// File to write the secret to, readable only by root
    file: Option<PathBuf>,

    /// Prepend a new secret to FILE; agents accept both, so hosts can be updated one at a time
    #[arg(long, requires = "file")]
    renew: bool,
}

impl SecretCommand {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let secret = Secret::random().context("failed to get random bytes from the kernel")?;
        match &self.file {
            None => output::print(secret.text() + "\n"),
            Some(path) if self.renew => renew(path, secret),
            Some(path) => create(path, secret),
        }
    }
}

/// Creates the file with `secret`, and its directory if needed.
fn create(path: &Path, secret: Secret) -> anyhow::Result<()> {
    ensure!(
        !path.exists(),
        "{} already exists; use --renew to add a new secret before the current one",
        path.display()
    );

    let parent = path.parent().unwrap_or(path);
    let created = DirBuilder::new().recursive(true).mode(0o700).create(parent);
    created.with_context(|| format!("failed to create {}", parent.display()))?;
    write(path, &Secrets::from(secret))
}

/// Begins a key rotation: writes the new `secret` to the file, in front of the current one. Fails if the file already
/// has two.
fn renew(path: &Path, secret: Secret) -> anyhow::Result<()> {
    let file_name = path.display();
    let bytes = read_file(path).with_context(|| format!("failed to read {file_name}"))?;
    let old: Secrets =
        String::from_utf8_lossy(&bytes).parse().with_context(|| file_name.to_string())?;
    ensure!(
        old.iter().count() == 1,
        "{file_name} has two secrets already: remove the old one's line on all hosts first"
    );
    write(path, &old.renewed(secret))
}

fn write(path: &Path, secrets: &Secrets) -> anyhow::Result<()> {
    secret_file::write(path, &secrets.text())
        .with_context(|| format!("failed to write {}", path.display()))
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
        assert!(run(true).unwrap_err().contains("failed to read"));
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
