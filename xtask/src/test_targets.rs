//! Finds the cargo targets in which a test name can occur, so that the others need not be compiled.
//!
//! Targets are selected instead of packages, because another set of packages would change the features of the
//! dependencies and recompile them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::schedule::LAB;
use crate::{child, paths};

/// A target with tests.
struct Target {
    /// The argument that selects it, such as `--test=suites`.
    flag: String,
    /// The file or directory with its source.
    source: PathBuf,
}

/// The target flags for `cargo test ARGUMENTS`. Empty if cargo should decide.
pub(crate) fn select(arguments: &[String], excluded_packages: &[&str]) -> Result<Vec<String>> {
    let names = test_names(arguments);
    if names.is_empty() {
        return Ok(Vec::new());
    }

    let targets = list_targets(excluded_packages)?;
    let lab_flag = format!("--test={LAB}");
    let lab = targets.iter().find(|target| target.flag == lab_flag);

    let mut flags = BTreeSet::new();
    for name in names {
        if lab.is_some_and(|lab| starts_with_module(name, &lab.source)) {
            flags.insert(lab_flag.clone());
            continue;
        }
        for target in &targets {
            let source = read_source(&target.source)?;
            if name.split("::").all(|segment| source.contains(segment)) {
                flags.insert(target.flag.clone());
            }
        }
    }
    Ok(flags.into_iter().collect())
}

/// The name filters. Empty if cargo has options too, since those may select targets.
pub(crate) fn test_names(arguments: &[String]) -> Vec<&str> {
    let mut names = Vec::new();
    let mut is_for_cargo = true;
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        if word == "--" {
            is_for_cargo = false;
        } else if !word.starts_with('-') {
            names.push(word.as_str());
        } else if is_for_cargo {
            return Vec::new();
        } else if word == "--skip" || word == "--test-threads" {
            words.next();
        }
    }
    names
}

/// Whether a test's path begins with a module in `directory`.
fn starts_with_module(name: &str, directory: &Path) -> bool {
    let Some((module, _)) = name.split_once("::") else {
        return false;
    };
    directory.join(module).join("mod.rs").is_file()
        || directory.join(format!("{module}.rs")).is_file()
}

fn list_targets(excluded_packages: &[&str]) -> Result<Vec<Target>> {
    let mut cargo = child::cargo();
    cargo.current_dir(paths::root()).args(["metadata", "--no-deps", "--format-version=1"]);
    let metadata: Value = serde_json::from_str(&child::output(&mut cargo)?)
        .context("failed to parse the output of cargo metadata")?;

    let mut targets = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        if excluded_packages.iter().any(|name| package["name"] == *name) {
            continue;
        }
        for target in package["targets"].as_array().into_iter().flatten() {
            targets.extend(parse_target(target));
        }
    }
    Ok(targets)
}

fn parse_target(target: &Value) -> Option<Target> {
    let name = target["name"].as_str()?;
    let flag = match target["kind"][0].as_str()? {
        "lib" => "--lib".to_owned(),
        "bin" => format!("--bin={name}"),
        "test" => format!("--test={name}"),
        _ => return None,
    };

    let root = Path::new(target["src_path"].as_str()?);
    let has_modules = root.ends_with("main.rs") || root.ends_with("lib.rs");
    let source = if has_modules { root.parent()? } else { root };
    Some(Target { flag, source: source.to_owned() })
}

/// The text of all Rust files at or below `path`.
fn read_source(path: &Path) -> Result<String> {
    let mut text = String::new();
    if path.is_dir() {
        for entry in path.read_dir()? {
            text += &read_source(&entry?.path())?;
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        text = fs::read_to_string(path).with_context(|| format!("reading {}", path.display()))?;
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    fn select(line: &str) -> Vec<String> {
        let arguments: Vec<_> = line.split_whitespace().map(str::to_owned).collect();
        super::select(&arguments, &[]).unwrap()
    }

    #[test]
    fn a_suite_selects_only_the_lab() {
        assert_eq!(select("services::datagrams"), ["--test=suites"]);
        assert_eq!(select("-- --skip arp mirror:: bgp:: --nocapture"), ["--test=suites"]);
    }

    #[test]
    fn another_name_selects_the_targets_that_contain_it() {
        assert_eq!(select("test_targets::tests::another_name_selects"), ["--bin=xtask"]);
    }

    #[test]
    fn options_and_unfiltered_runs_are_left_to_cargo() {
        for line in ["", "-- --ignored", "-- --skip arp", "--lib services::", "-p kube-vip arp"] {
            assert!(select(line).is_empty(), "{line}");
        }
    }
}
