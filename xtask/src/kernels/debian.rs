//! Downloads and unpacks Debian packages of any release and architecture, without installing them.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::child;

/// The subdirectory that packages are unpacked into.
pub(super) const ROOT: &str = "root";

/// A private apt state directory for one release and architecture. The system's package lists are not touched.
#[derive(Debug)]
pub(super) struct Debian<'a> {
    directory: &'a Path,
    architecture: &'static str,
}

impl<'a> Debian<'a> {
    /// Creates the directory and downloads the package lists.
    pub(super) fn fetch(
        directory: &'a Path,
        release: &str,
        architecture: &'static str,
    ) -> Result<Self> {
        ["lists/partial", "archives/partial", ROOT]
            .into_iter()
            .try_for_each(|name| fs::create_dir_all(directory.join(name)))?;
        let archive = archive()?;
        let sources = format!("deb [arch={architecture} {archive} {release} main\n");
        fs::write(directory.join("sources.list"), sources)?;
        // An empty dpkg status makes apt download all dependencies.
        fs::write(directory.join("status"), "")?;
        let debian = Self { directory, architecture };
        let mut update = debian.apt("apt-get");
        child::hidden(update.arg("update"), "apt-get update", "kernel-lists")?;
        Ok(debian)
    }

    /// Unpacks a kernel package, resolving a metapackage first, and returns its name.
    pub(super) fn unpack_kernel(&self, package: &str) -> Result<String> {
        let found = child::output(self.apt("apt-cache").args(["depends", package]))?;
        let name = found.lines().find_map(|line| line.trim().strip_prefix("Depends: linux-image"));
        let name = name.map_or_else(|| package.to_owned(), |name| format!("linux-image{name}"));
        self.unpack_alone(&name)?;
        let root = self.directory.join(ROOT);
        // Releases with merged /usr ship modules in usr/lib.
        let [old, new] = ["lib/modules", "usr/lib/modules"].map(|modules| root.join(modules));
        if !old.is_dir() {
            fs::create_dir_all(root.join("lib"))?;
            fs::rename(&new, &old).with_context(|| format!("{name} has no modules"))?;
        }
        fs::remove_dir_all(root.join("usr"))?;
        Ok(name)
    }

    /// Unpacks a package without its dependencies.
    pub(super) fn unpack_alone(&self, package: &str) -> Result<()> {
        let mut download = self.apt("apt-get");
        download.args(["download", package]).current_dir(self.directory.join("archives"));
        child::hidden(&mut download, &format!("downloading {package}"), "kernel")?;
        self.unpack()
    }

    /// Unpacks packages and their dependencies.
    pub(super) fn unpack_with_needs(&self, packages: &[&str]) -> Result<()> {
        let mut download = self.apt("apt-get");
        download.args(["install", "--download-only", "--no-install-recommends", "-y"]);
        child::hidden(download.args(packages), "downloading packages", "kernel")?;
        self.unpack()
    }

    fn unpack(&self) -> Result<()> {
        let files = fs::read_dir(self.directory.join("archives"))?;
        let files = files.filter_map(|entry| Some(entry.ok()?.path()));
        let files: Vec<_> =
            files.filter(|path| path.extension().is_some_and(|end| end == "deb")).collect();
        ensure!(!files.is_empty(), "apt-get downloaded no packages");
        for file in files {
            let mut unpack = Command::new("dpkg-deb");
            unpack.arg("--extract").arg(&file).arg(self.directory.join(ROOT));
            child::hidden(&mut unpack, &format!("unpacking {}", file.display()), "kernel")?;
        }
        Ok(())
    }

    fn apt(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let at = |name: &str| self.directory.join(name).display().to_string();
        for (name, value) in [
            ("APT::Architecture", self.architecture.to_owned()),
            ("APT::Architectures", self.architecture.to_owned()),
            ("Dir::Etc::sourcelist", at("sources.list")),
            ("Dir::Etc::sourceparts", "-".to_owned()),
            ("Dir::State::lists", at("lists")),
            ("Dir::State::status", at("status")),
            ("Dir::Cache::archives", at("archives")),
            ("Dir::Cache::pkgcache", String::new()),
            ("Dir::Cache::srcpkgcache", String::new()),
            ("Acquire::Languages", "none".to_owned()),
            ("Acquire::IndexTargets::deb::DEP-11::DefaultEnabled", "false".to_owned()),
            ("Acquire::Retries", "3".to_owned()),
            // apt's sandbox user cannot access this directory.
            ("APT::Sandbox::User", "root".to_owned()),
        ] {
            command.arg("-o").arg(format!("{name}={value}"));
        }
        command.current_dir(self.directory);
        command
    }
}

/// The middle of a `sources.list` line: the `signed-by` option and this machine's Debian mirror.
fn archive() -> Result<String> {
    const KEYS: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
    let format = "$(REPO_URI) $(LABEL) $(COMPONENT)";
    let mut targets = Command::new("apt-get");
    targets.args(["indextargets", "--format", format, "Created-By: Packages"]);
    let targets = child::output(&mut targets)?;
    let found = targets.lines().find_map(|line| line.strip_suffix(" Debian main"));
    let found = found.context("no Debian mirror found in the apt sources")?;
    ensure!(Path::new(KEYS).is_file(), "{KEYS} is missing (package debian-archive-keyring)");
    Ok(format!("signed-by={KEYS}] {found}"))
}
