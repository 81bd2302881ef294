//! `cargo xtask lint`: checks formatting, lints, links and licences.

use std::env;
use std::fs;
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::ValueEnum as _;

use crate::background::{Background, LOWEST};
use crate::progress::{Step, note};
use crate::setup::{self, Need, Tools};
use crate::toolchain::{Kind, ToolchainArgs};
use crate::{build, build_ebpf, checkers, child, links, lint_tables, paths};

/// Check formatting, lints and licences of both workspaces; warnings are errors
///
/// Runs rustfmt and clippy on the user-space and eBPF workspaces, the latter with the eBPF toolchain. Also checks
/// links, compares the two lint tables, and runs eslint and tsc on the status page and cargo-deny (licences, banned
/// and duplicate crates, sources). Vulnerabilities are checked only with --advisories, which needs network access.
///
/// All checks run even if one fails; the exit code is 0 only if none did. Needs no root,
/// except to install missing linters.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask lint
  cargo xtask lint --fix            let rustfmt repair what it can
  cargo xtask lint --advisories     also look for known vulnerabilities")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Apply rustfmt instead of only checking
    #[arg(long)]
    fix: bool,
    /// Fetch the database of known vulnerabilities and check all dependencies against it
    #[arg(long)]
    advisories: bool,
}

/// A check's name, description and function. The function returns the status to print.
type Check<'a> = (&'a str, &'a str, Box<dyn Fn() -> Result<&'static str> + 'a>);

const OK: &str = "ok";

pub(crate) const NEEDS: [Need; 4] =
    [Need::Toolchain, Need::Linker, Need::BpfClippy, Need::ScriptLinters];

pub(crate) fn run(args: &Args) -> Result<()> {
    let tools = setup::ensure(&NEEDS, args.toolchain)?;
    let checks: [Check<'_>; 8] = [
        (
            "links",
            "in Markdown files, and from the source into them",
            Box::new(|| links::check().map(|()| OK)),
        ),
        ("lint tables", "must match in both workspaces", Box::new(tables)),
        ("rustfmt", "user space", Box::new(|| format(args.fix, "Cargo.toml"))),
        ("rustfmt", "eBPF programs", Box::new(|| format(args.fix, "kube-vip-ebpf/Cargo.toml"))),
        ("clippy", "user space, all targets", Box::new(clippy)),
        ("clippy", "eBPF programs", Box::new(|| bpf_clippy(&tools))),
        ("eslint, tsc", "the status page", Box::new(script)),
        ("cargo-deny", "licences, bans, sources", Box::new(|| deny(args.advisories))),
    ];
    let mut failed = Vec::new();
    for (name, what, check) in checks {
        let step = Step::start(name, what);
        match check() {
            Ok(result) => step.done(result),
            Err(error) => {
                step.done(&format!("FAILED: {error:#}"));
                failed.push(format!("{name} ({what})"));
            }
        }
    }
    if !failed.is_empty() {
        bail!("lint failed: {}", failed.join(", "));
    }
    Ok(())
}

/// Starts `cargo xtask lint` in the background.
pub(crate) fn start(toolchain: ToolchainArgs) -> Result<Background> {
    let mut lint = Command::new(env::args_os().next().context("argv[0] is missing")?);
    lint.arg("lint");
    if let Some(kind) = toolchain.toolchain.and_then(|kind| kind.to_possible_value()) {
        lint.args(["--toolchain", kind.get_name()]);
    }
    Background::start("lint", &lint, LOWEST)
}

/// Waits for the background lint, prints its output and returns whether it passed.
pub(crate) fn finish(lint: Background) -> Result<bool> {
    let step = Step::start("linting", "ran in the background; output follows");
    let (status, output) = lint.finish()?;
    let passed = status.success();
    eprint!("{output}");
    step.done(if passed { "ok" } else { "FAILED" });
    Ok(passed)
}

fn tables() -> Result<&'static str> {
    let read = |name: &str| {
        let path = paths::root().join(name);
        fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))
    };
    let differences =
        lint_tables::differences(&read("Cargo.toml")?, &read("kube-vip-ebpf/Cargo.toml")?);
    if !differences.is_empty() {
        bail!("the lint tables differ; make them equal:\n      {}", differences.join("\n      "));
    }
    Ok(OK)
}

fn format(fix: bool, manifest: &str) -> Result<&'static str> {
    let mut cargo = child::cargo();
    cargo.args(["fmt", "--all", "--manifest-path", manifest]);
    if !fix {
        cargo.arg("--check");
    }
    child::stream(&mut cargo, "cargo fmt")
        .context("`cargo xtask lint --fix` repairs what rustfmt shows above")?;
    Ok(OK)
}

fn script() -> Result<&'static str> {
    let file = paths::root().join("kube-vip/src/status/ui/page.js");
    // Debian's eslint finds its modules only with Debian's Node.js, unless told where they are.
    let modules = "/usr/share/nodejs:/usr/lib/nodejs";
    // The default format needs chalk, which Debian's package only recommends.
    let flags = ["--max-warnings=0", "--format=unix"];
    child::stream(
        Command::new("eslint").env("NODE_PATH", modules).args(flags).arg(&file),
        "eslint",
    )?;
    let options =
        ["--noEmit", "--strict", "--allowJs", "--checkJs", "--skipLibCheck", "--target", "es2020"];
    child::stream(Command::new("tsc").args(options).arg(&file), "tsc").map(|()| OK)
}

fn clippy() -> Result<&'static str> {
    let mut cargo = build::cargo("clippy");
    cargo.args(["--workspace", "--all-targets", "--", "-D", "warnings"]);
    child::stream(&mut cargo, "cargo clippy").map(|()| OK)
}

fn bpf_clippy(tools: &Tools) -> Result<&'static str> {
    let toolchain = tools.toolchain()?;
    let mut cargo = build_ebpf::bpf_cargo(tools, "clippy")?;
    // cargo-clippy and its driver must match the compiler that built `core`.
    cargo.env("CARGO", &toolchain.cargo);
    let bin = toolchain.rustc.with_file_name("");
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths(std::iter::once(bin).chain(env::split_paths(&path)))?;
    cargo.env("PATH", path).args(["--release", "--lib", "--bins", "--", "-D", "warnings"]);
    if toolchain.kind == Kind::Nightly {
        note("using nightly, which may have newer lints than the packaged compiler");
    }
    child::stream(&mut cargo, "cargo clippy for the eBPF programs").map(|()| OK)
}

fn deny(advisories: bool) -> Result<&'static str> {
    if !advisories {
        note("skipping advisories, which need network access; enable them with --advisories");
    }
    let program = checkers::DENY.ensure()?;
    let mut checks = vec!["bans", "licenses", "sources"];
    if advisories {
        checks.push("advisories");
    }
    for manifest in ["Cargo.toml", "kube-vip-ebpf/Cargo.toml"] {
        let mut cargo = Command::new(&program);
        // It finds deny.toml in the manifest's directory or above; its versions disagree on the place of `--config`.
        cargo
            .current_dir(paths::root())
            .args(["--all-features", "--manifest-path", manifest])
            .args(["check", "--hide-inclusion-graph"])
            .args(&checks);
        child::stream(&mut cargo, &format!("cargo deny for {manifest}"))?;
    }
    Ok(OK)
}
