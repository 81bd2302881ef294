//! Links the tests' agent statically, as a release is.
//!
//! Cargo would compile every dependency again for that flag. It matters only to the last step, so this repeats that
//! step: `main.rs` with the library that the tests have built.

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
    let inputs = format!("{} {:?}", library.display(), library.metadata()?.modified()?);

    if !agent.is_file() || fs::read_to_string(&stamp).ok().as_ref() != Some(&inputs) {
        link(&library, &agent)?;
        fs::write(&stamp, inputs)?;
    }
    Ok(agent)
}

fn library() -> Result<PathBuf> {
    let mut cargo = build::cargo("build");
    cargo.args(AS_TESTS).args(["--bin", "kube-vip", "--message-format=json"]);

    let output = child::output(&mut cargo)?;
    let mut messages = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let path = messages.find_map(|message| {
        let is_library = message["target"]["name"] == "kube_vip";
        message["filenames"][0].as_str().filter(|_| is_library).map(PathBuf::from)
    });
    path.context("cargo has not named the library kube_vip")
}

fn link(library: &Path, agent: &Path) -> Result<()> {
    let mut rustc = Command::new("rustc");
    rustc.current_dir(paths::root()).args(["kube-vip/src/main.rs", "--edition=2024", STATIC]);
    rustc.arg(format!("--extern=kube_vip={}", library.display()));
    rustc.arg(format!("-Ldependency={}", paths::target().join("debug/deps").display()));
    child::stream(rustc.arg("-o").arg(agent), "linking the agent statically")
}
