//! `cargo xtask build`: the agent with the kernel programs inside.

use std::env;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::progress::{Step, size};
use crate::toolchain::{self, ToolchainArgs};
use crate::{build_ebpf, child, paths};

/// Builds the agent with the kernel programs inside
///
/// Compiles the kernel programs if they changed (see `cargo xtask build-ebpf --help`), then the
/// agent, and leaves one program at target/debug/kube-vip or target/release/kube-vip. The last line
/// on standard output is its path. Building needs no root; starting the program does.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask build
  cargo xtask build --release && sudo target/release/kube-vip --help")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Optimised and small, for use; without it, quick to build, for development
    #[arg(long)]
    release: bool,
}

/// One file that runs on any distribution, and in an image with nothing else. Nobody unwinds: a panic
/// ends the program. Cargo's own helpers are no such programs, so the target has to be named.
const FOR_USE: [&str; 2] = ["-Ctarget-feature=+crt-static", "-Cforce-unwind-tables=no"];

/// Functions of the same instructions are there once, and relocations take little. LLVM's linker does that, which
/// Rust takes for this architecture alone.
const FOLDED: (&str, [&str; 2]) =
    ("x86_64", ["-Clink-arg=-Wl,--icf=all", "-Clink-arg=-Wl,-z,pack-relative-relocs"]);

/// Removes the unwind tables that LTO leaves. rustc runs in the root of the workspace.
const LINKER: &str = "-Clinker=xtask/release-linker.sh";

/// Selects the features that tests have, so that nothing is compiled twice: those of dev-dependencies count only
/// where a test is built too.
pub(crate) const AS_TESTS: [&str; 3] = ["--workspace", "--test", "layers"];

/// Which build of the user-space programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    Debug,
    /// Unoptimised, with all its dependencies: the soonest to build from nothing.
    Demo,
    Release,
}

impl Profile {
    fn directory(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Demo => "demo",
            Self::Release => "release",
        }
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    build_ebpf::ensure_agents(args.toolchain)?;
    let profile = if args.release { Profile::Release } else { Profile::Debug };
    let program = agent(profile, &["--package", "kube-vip"])?;
    println!("{}", program.display());
    Ok(())
}

/// Builds the agent; `selection` says of which packages cargo unites the features.
pub(crate) fn agent(profile: Profile, selection: &[&str]) -> Result<PathBuf> {
    program("kube-vip", profile, selection, "the agent, with the kernel programs inside")
}

/// Builds one program of the workspace and returns its path.
pub(crate) fn program(
    name: &str,
    profile: Profile,
    selection: &[&str],
    why: &str,
) -> Result<PathBuf> {
    let step = Step::start(&format!("building {name}, {} profile", profile.directory()), why);
    let mut cargo = cargo(if profile == Profile::Release { "rustc" } else { "build" });
    cargo.args(selection).args(["--bin", name]);
    let path = paths::target().join(profile.directory()).join(name);
    match profile {
        Profile::Debug => child::stream(&mut cargo, &format!("building {name}"))?,
        Profile::Demo => {
            child::stream(cargo.args(["--profile", "demo"]), &format!("building {name}"))?;
        }
        Profile::Release => {
            let host = toolchain::host()?;
            set_for_use(&mut cargo, &host, None);
            child::stream(&mut cargo, &format!("building {name}"))?;
            let built = paths::target().join(host).join("release").join(name);
            fs::create_dir_all(paths::target().join("release"))?;
            // Not over one that runs.
            let _ = fs::remove_file(&path);
            fs::copy(&built, &path)
                .with_context(|| format!("copying {} to {}", built.display(), path.display()))?;
        }
    }
    let bytes = fs::metadata(&path)
        .with_context(|| format!("cargo built {name}, but it is not at {}", path.display()))?
        .len();
    step.done(&format!("{} {}", paths::shown(&path), size(bytes)));
    Ok(path)
}

/// Builds the agent for use on machines of a target of rustc's, with a linker for them where the usual one is for
/// others; returns its path.
pub(crate) fn agent_for(target: &str, linker: Option<&str>) -> Result<PathBuf> {
    let step = Step::start(&format!("building kube-vip for {target}"), "as for use");
    let mut cargo = cargo("rustc");
    cargo.args(["--package", "kube-vip", "--bin", "kube-vip"]);
    set_for_use(&mut cargo, target, linker);
    child::stream(&mut cargo, &format!("building kube-vip for {target}"))?;
    let path = paths::target().join(target).join("release/kube-vip");
    let bytes = fs::metadata(&path).with_context(|| format!("no {}", path.display()))?.len();
    step.done(&format!("{} {}", paths::shown(&path), size(bytes)));
    Ok(path)
}

/// Completes a `cargo rustc` command.
fn set_for_use(cargo: &mut Command, target: &str, linker: Option<&str>) {
    let folded = if target.starts_with(FOLDED.0) { &FOLDED.1[..] } else { &[] };
    let flags = FOR_USE.iter().chain(folded).map(|flag| (*flag).to_owned());
    let flags: Vec<String> = flags.chain(without_places()).collect();
    cargo.args(["--release", "--target", target]);
    cargo.arg("--config").arg(format!("target.{target}.rustflags = {flags:?}"));
    cargo.args(["--", LINKER]).env("KUBE_VIP_CC", linker.unwrap_or("cc"));
}

/// A panic names the file that it was in. Those of dependencies lie in somebody's home, and the same source is
/// to give the same program everywhere.
pub(crate) fn without_places() -> impl Iterator<Item = String> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".cargo"));
    let cargo = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(home);
    let places = cargo.map(|cargo| (cargo, "/cargo")).into_iter();
    places
        .chain([(paths::root(), "/kube-vip")])
        .map(|(place, name)| format!("--remap-path-prefix={}={name}", place.display()))
}

/// A cargo command for the user-space workspace that leaves its results where we say they are.
pub(crate) fn cargo(command: &str) -> Command {
    let mut cargo = child::cargo();
    cargo
        .arg(command)
        .arg("--target-dir")
        .arg(paths::target())
        .env_remove("CARGO_BUILD_TARGET")
        .env_remove("KUBE_VIP_EBPF_OBJECT");
    cargo
}
