//! Links the tests' agent statically, as a release is.
//!
//! Cargo would compile every dependency again for that flag. It matters only to the last step, so this repeats that
//! step: `main.rs` with the library that the tests have built.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::build::{self, AS_TESTS, Profile, STATIC};
use crate::{child, paths};

pub(crate) fn build() -> Result<PathBuf> {
    build::agent(Profile::Debug, &AS_TESTS)?;
    let library = library()?;

    let directory = paths::target().join("debug/static");
    fs::create_dir_all(&directory)?;
    let agent = directory.join("kube-vip");
    let stamp = directory.join("stamp");
    let inputs = format!("{} {:?}", library.path.display(), library.path.metadata()?.modified()?);

    if !agent.is_file() || fs::read_to_string(&stamp).ok().as_ref() != Some(&inputs) {
        link(&library, &agent)?;
        fs::write(&stamp, inputs)?;
    }
    Ok(agent)
}

/// The agent's compiled library.
struct Library {
    path: PathBuf,
    /// Cargo gives each dependency a directory of its own.
    dependency_directories: BTreeSet<PathBuf>,
}

fn library() -> Result<Library> {
    let mut cargo = build::cargo("build");
    cargo.args(AS_TESTS).args(["--bin", "kube-vip", "--message-format=json"]);

    let mut path = None;
    let mut dependency_directories = BTreeSet::new();
    for line in child::output(&mut cargo)?.lines() {
        let Ok(message) = serde_json::from_str::<Value>(line) else { continue };
        let Some(file) = message["filenames"][0].as_str().map(Path::new) else { continue };

        if message["target"]["name"] == "kube_vip" {
            path = Some(file.to_owned());
        } else if let Some(directory) = file.parent() {
            dependency_directories.insert(directory.to_owned());
        }
    }

    let path = path.context("cargo has not named the library kube_vip")?;
    Ok(Library { path, dependency_directories })
}

fn link(library: &Library, agent: &Path) -> Result<()> {
    let mut rustc = Command::new("rustc");
    rustc.current_dir(paths::root()).args(["kube-vip/src/main.rs", "--edition=2024", STATIC]);
    rustc.arg(format!("--extern=kube_vip={}", library.path.display()));
    for directory in &library.dependency_directories {
        rustc.arg(format!("-Ldependency={}", directory.display()));
    }
    child::stream(rustc.arg("-o").arg(agent), "linking the agent statically")
}
