//! `cargo xtask build`: builds the agent with the eBPF programs embedded.

use std::env;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};

use crate::progress::{Step, size};
use crate::toolchain::{self, ToolchainArgs};
use crate::{build_ebpf, child, paths};

/// Build the agent with the eBPF programs embedded
///
/// Compiles the eBPF programs if they changed (see `cargo xtask build-ebpf --help`), then the agent, to
/// target/debug/kube-vip or target/release/kube-vip. The last line on standard output is its path. Building does not
/// need root; running the agent does.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask build
  cargo xtask build --release && sudo target/release/kube-vip --help")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Build an optimised static binary instead of a debug build
    #[arg(long)]
    release: bool,
}

/// Static linking, for any distribution or an empty image, and no unwind tables, since panics abort. These flags need
/// an explicit `--target`, or they would also apply to build scripts and proc macros.
const RELEASE_FLAGS: [&str; 2] = [STATIC, "-Cforce-unwind-tables=no"];

pub(crate) const STATIC: &str = "-Ctarget-feature=+crt-static";

/// Sets the default image of the agent's manifests, at compile time.
const PUBLISHED_IMAGE: &str = "KUBE_VIP_PUBLISHED_IMAGE";

/// Flags that shrink the binary, by architecture.
const SIZE_FLAGS: [(&str, &[&str]); 2] = [
    // These need lld, which Rust uses by default only on x86-64.
    ("x86_64", &["-Clink-arg=-Wl,--icf=all", "-Clink-arg=-Wl,-z,pack-relative-relocs"]),
    // rustc warns that the feature is unstable, but its Thumb target needs NEON, which some ARMv7 boards lack.
    ("armv7", &["-Ctarget-feature=+thumb-mode"]),
];

/// Removes the unwind tables that LTO leaves. rustc runs in the root of the workspace.
const LINKER: &str = "-Clinker=xtask/release-linker.sh";

/// The tests' profile and features, so that nothing is compiled twice. Features of dev-dependencies apply only if a
/// test target is built.
pub(crate) const AS_TESTS: [&str; 5] = ["--profile", "test", "--workspace", "--test", "layers"];

/// The cargo profile for user-space binaries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Profile {
    Debug,
    /// Unoptimised, including dependencies: the fastest clean build.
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
    build_ebpf::ensure_agent_object(args.toolchain)?;
    let profile = if args.release { Profile::Release } else { Profile::Debug };
    let program = agent(profile, &["--package", "kube-vip"])?;
    println!("{}", program.display());
    Ok(())
}

/// Builds the agent. `selection` holds the package arguments, which determine feature unification.
pub(crate) fn agent(profile: Profile, selection: &[&str]) -> Result<PathBuf> {
    program("kube-vip", profile, selection, "the agent, with the eBPF programs embedded")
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
            add_release_flags(&mut cargo, &host, None);
            child::stream(&mut cargo, &format!("building {name}"))?;
            let built = paths::target().join(host).join("release").join(name);
            fs::create_dir_all(paths::target().join("release"))?;
            // Unlink first, because a running binary cannot be overwritten.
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

/// Builds the release agent for a target triple, optionally with a cross linker, and returns its path.
pub(crate) fn agent_for(
    target: &str,
    linker: Option<&str>,
    image: Option<&str>,
) -> Result<PathBuf> {
    let step = Step::start(&format!("building kube-vip for {target}"), "release profile");
    let mut cargo = cargo("rustc");
    cargo.args(["--package", "kube-vip", "--bin", "kube-vip"]);
    cargo.envs(image.map(|image| (PUBLISHED_IMAGE, image)));
    add_release_flags(&mut cargo, target, linker);
    child::stream(&mut cargo, &format!("building kube-vip for {target}"))?;
    let path = paths::target().join(target).join("release/kube-vip");
    let bytes = fs::metadata(&path).with_context(|| format!("no {}", path.display()))?.len();
    step.done(&format!("{} {}", paths::shown(&path), size(bytes)));
    Ok(path)
}

/// Adds the release flags to a `cargo rustc` command.
fn add_release_flags(cargo: &mut Command, target: &str, linker: Option<&str>) {
    let for_size = SIZE_FLAGS.iter().filter(|(architecture, _)| target.starts_with(architecture));
    let flags = RELEASE_FLAGS
        .iter()
        .chain(for_size.flat_map(|(_, flags)| *flags))
        .map(|flag| (*flag).to_owned());
    let flags: Vec<String> = flags.chain(remap_path_flags()).collect();
    cargo.args(["--release", "--target", target]);
    cargo.arg("--config").arg(format!("target.{target}.rustflags = {flags:?}"));
    cargo.args(["--", LINKER]).env("KUBE_VIP_CC", linker.unwrap_or("cc"));
}

/// Flags that remove local paths from panic messages and debug information, for reproducible builds.
pub(crate) fn remap_path_flags() -> impl Iterator<Item = String> {
    let home = || Some(PathBuf::from(env::var_os("HOME")?).join(".cargo"));
    let cargo = env::var_os("CARGO_HOME").map(PathBuf::from).or_else(home);
    let places = cargo.map(|cargo| (cargo, "/cargo")).into_iter();
    places
        .chain([(paths::root(), "/kube-vip")])
        .map(|(place, name)| format!("--remap-path-prefix={}={name}", place.display()))
}

/// A cargo command for the user-space workspace, with the target directory fixed.
pub(crate) fn cargo(command: &str) -> Command {
    let mut cargo = child::cargo();
    cargo
        .arg(command)
        .arg("--target-dir")
        .arg(paths::target())
        .env_remove("CARGO_BUILD_TARGET")
        .env_remove(PUBLISHED_IMAGE)
        .env_remove("KUBE_VIP_EBPF_OBJECT");
    cargo
}
