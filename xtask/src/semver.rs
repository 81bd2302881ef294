//! `cargo xtask semver`: compares the exported Rust items with those of the releases.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::progress::Step;
use crate::signatures::{Change, Signatures};
use crate::{checkers, child, paths, rustdoc};

const EXCEPTIONS: &str = "xtask/semver-exceptions.txt";

/// The only release to which [`EXCEPTIONS`] applies.
const FIRST_RELEASE: &str = "02a477be";

/// The newest first.
const RELEASES: [&str; 3] = ["bf82aa9e", "b106e8d0", FIRST_RELEASE];

pub(crate) const RUSTDOC_FLAGS: &str = "-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow";

/// Check that code written for a release still compiles
///
/// Runs cargo-semver-checks on each library of each release, and compares the types in signatures and fields. The exit
/// code is 0 only if nothing breaks, apart from what xtask/semver-exceptions.txt lists for the first release. Where two
/// releases disagree about a type, the newer one counts. Needs the Git history.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask semver
  cargo xtask semver --baseline main")]
pub(crate) struct Args {
    /// A release's commit or tag; repeat it for several, the newest first
    #[arg(long, value_name = "REVISION", default_values = RELEASES)]
    baseline: Vec<String>,
}

pub(crate) fn run(args: &Args) -> Result<bool> {
    let current = document(&paths::root(), "current")?;
    let exceptions = fs::read_to_string(paths::root().join(EXCEPTIONS)).context(EXCEPTIONS)?;

    let signatures = Signatures::read(&current)?;
    let mut newer_releases = Vec::new();

    let mut is_compatible = true;
    for release in &args.baseline {
        let released = document(&export(release)?, "baseline")?;
        let exceptions = if release == FIRST_RELEASE { exceptions.as_str() } else { "" };
        let mut breaks = compare(&released, &current, exceptions)?;

        let released_signatures = Signatures::read(&released)?;
        breaks += compare_types(&released_signatures, &signatures, &newer_releases);
        newer_releases.push(released_signatures);

        println!("{breaks} new breaks since {release}");
        is_compatible &= breaks == 0;
    }
    Ok(is_compatible)
}

/// Prints and counts the breaks between two directories of rustdoc's JSON.
fn compare(old: &Path, new: &Path, exceptions: &str) -> Result<usize> {
    let checker = checkers::SEMVER.ensure()?;
    let files: BTreeSet<OsString> =
        old.read_dir()?.flatten().map(|entry| entry.file_name()).collect();
    let mut unlisted = 0;
    for file in &files {
        let Some(library) = file.to_str().and_then(|name| name.strip_suffix(".json")) else {
            continue;
        };
        let step = Step::start("comparing", library);
        let mut check = Command::new(&checker);
        check.args(["semver-checks", "--color=never", "--release-type=minor"]);
        check
            .arg("--baseline-rustdoc")
            .arg(old.join(file))
            .arg("--current-rustdoc")
            .arg(new.join(file));
        let output = check.output().context("failed to start cargo-semver-checks")?;
        let breaks = breaks(&String::from_utf8_lossy(&output.stdout));
        ensure!(
            output.status.success() || !breaks.is_empty(),
            "cargo-semver-checks failed: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        for line in breaks.iter().map(|item| format!("{library} {item}")) {
            if !exceptions.lines().any(|listed| listed == line) {
                println!("{line}");
                unlisted += 1;
            }
        }
        step.done("compared");
    }
    Ok(unlisted)
}

/// Prints the items whose types have changed, and counts those that no newer release has changed in the same way.
fn compare_types(old: &Signatures, new: &Signatures, newer_releases: &[Signatures]) -> usize {
    let mut breaks = 0;
    for Change { path, old: old_part, new: new_part } in new.changes_since(old) {
        let change = format!("type_changed: {path} had `{old_part}`, and has `{new_part}`");

        if newer_releases.iter().any(|release| release.agrees_with(new, &path)) {
            println!("{change}, as in a newer release");
        } else {
            println!("{change}");
            breaks += 1;
        }
    }
    breaks
}

/// A path below `target/semver` at which nothing exists.
fn vacant(name: &str) -> PathBuf {
    let path = paths::target().join("semver").join(name);
    let _ = fs::remove_dir_all(&path);
    path
}

fn export(revision: &str) -> Result<PathBuf> {
    let tree = vacant("source");
    fs::create_dir_all(&tree)?;
    let archive = tree.with_extension("tar");
    child::output(
        Command::new("git")
            .current_dir(paths::root())
            .args(["archive", "-o"])
            .arg(&archive)
            .arg(revision),
    )?;
    child::output(Command::new("tar").current_dir(&tree).arg("-xf").arg(&archive))?;
    Ok(tree)
}

/// Writes rustdoc's JSON for all libraries at once. cargo-semver-checks would compile the dependencies anew for each.
fn document(workspace: &Path, name: &str) -> Result<PathBuf> {
    let step = Step::start("documenting", name);
    let build = paths::target().join("semver/build");
    let cargo = |arguments: &str| {
        let mut cargo = child::cargo();
        cargo.current_dir(workspace).args(arguments.split(' ')).arg("--target-dir").arg(&build);
        cargo.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
        child::hidden(&mut cargo, &format!("cargo {arguments}"), "semver")
    };
    // Cargo would take one tree's crates for the other's, if their versions are equal.
    cargo("clean --workspace")?;
    cargo(
        "doc --no-deps --lib --workspace --exclude=kube-vip-tests --exclude=kube-vip-model --exclude=bench --exclude=demo",
    )?;
    let directory = vacant(name);
    fs::rename(build.join("doc"), &directory).context("rustdoc has written nothing")?;
    rustdoc::inline(&directory, "kube_vip_types")?;
    step.done("documented");
    Ok(directory)
}

/// Each failure in the checker's report as `LINT: ITEM`, without its position in the source.
fn breaks(report: &str) -> BTreeSet<String> {
    let sections = report.split("\n--- ").filter_map(|section| {
        Some((
            section.strip_prefix("failure ")?.split(':').next()?,
            section.split_once("Failed in:\n")?.1,
        ))
    });
    let items = sections.flat_map(|(lint, list)| {
        list.lines().take_while(|line| !line.is_empty()).map(move |line| {
            let item = line.rsplit_once(" in ").map_or(line, |(item, _)| item);
            format!("{lint}: {}", item.trim_end_matches("previously").trim_matches([' ', ',']))
        })
    });
    items.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn breaks_omit_warnings_and_source_positions() {
        let report = "\n--- failure gone: text ---\n\nFailed in:\n  struct a::B, previously in file b.rs:1\n\
                      \n--- warning odd: text ---\n\nFailed in:\n  field C.d in c.rs:2\n";
        assert_eq!(Vec::from_iter(super::breaks(report)), ["gone: struct a::B"]);
    }
}
