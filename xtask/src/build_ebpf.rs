//! `cargo xtask build-ebpf`: compiles the eBPF programs.

use std::env::consts::ARCH;
use std::fs;
use std::io::{IsTerminal, stderr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::fingerprint::Fingerprint;
use crate::progress::{Step, note, size};
use crate::setup::{self, Need};
use crate::toolchain::{BPF_TARGET, Kind, ToolchainArgs};
use crate::{build, child, lookups, paths, saved, stack, strip};

/// The instruction set: v3 has 32-bit arithmetic and jumps, and every kernel we support knows it.
/// rustc hands it on to bpf-linker as `--cpu`, which may be given only once.
const CPU: &str = "v3";

/// Arguments for bpf-linker:
/// * `--btf` emits map and function types, for bpftool and verifier messages.
/// * Misaligned access (LLVM 22) works on all supported kernels. Without it, headers are read byte by byte and the
///   programs exceed the stack limit.
/// * The last flag lets LLVM inline `memcpy`, `memmove` and `memset`. Otherwise copying a MAC address calls a loop,
///   which doubles the forwarding time.
const LINK_ARGS: &[&str] =
    &["--btf", "--cpu-features=+allows-misaligned-mem-access", "--disable-expand-memcpy-in-order"];

/// The binaries of the eBPF workspace; each becomes `target/bpf/<name>.o`.
const OBJECTS: &[&str] = &["kube-vip-ebpf", "bench"];

/// The object that is embedded in the agent.
const AGENT_OBJECT: &str = "kube-vip-ebpf";

/// Compile the eBPF programs in kube-vip-ebpf/
///
/// Writes ELF objects to target/bpf/: kube-vip-ebpf.o, which the agent embeds, and bench.o for `cargo xtask bench`.
/// Unchanged source is not recompiled; target/bpf/stamp lists the inputs.
///
/// Needs a compiler with core for bpfel-unknown-none and bpf-linker. Missing ones are installed
/// first, see `cargo xtask setup --help`. Compiling needs no root.
///
/// Fails if a program exceeds the stack limit as kernels before 6.8 compute it.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  cargo xtask build-ebpf
  cargo xtask build-ebpf --toolchain nightly
  llvm-objdump -d target/bpf/kube-vip-ebpf.o     disassemble the result")]
pub(crate) struct Args {
    #[command(flatten)]
    toolchain: ToolchainArgs,
    /// Compile even if nothing changed
    #[arg(long)]
    force: bool,
    /// Show how much stack each program needs, and for which chain of calls
    #[arg(long)]
    stack: bool,
    /// Also update the checked-in object, which builds without an eBPF toolchain use
    #[arg(long)]
    save: bool,
}

/// The compiled programs.
pub(crate) struct Objects {
    pub(crate) dir: PathBuf,
    /// Fingerprint of the sources and compilers.
    made_of: Fingerprint,
}

/// Provides the agent's eBPF object. Uses the checked-in one unless the source changed or a toolchain was requested.
pub(crate) fn ensure_agent_object(toolchain: ToolchainArgs) -> Result<()> {
    let saved = if toolchain.toolchain.is_none() { saved::fresh()? } else { None };
    let Some(programs) = saved else { return ensure(toolchain).map(drop) };
    let dir = paths::bpf_objects();
    fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
    write_if_different(&programs, &dir.join(format!("{AGENT_OBJECT}.o")))?;
    note("using the checked-in eBPF object");
    Ok(())
}

/// Fails if the checked-in eBPF object does not match the source.
pub(crate) fn check_saved(toolchain: ToolchainArgs) -> Result<()> {
    let Objects { dir, made_of } = ensure(toolchain)?;
    saved::check(&fs::read(dir.join(format!("{AGENT_OBJECT}.o")))?, &made_of)
}

/// Compiles the eBPF objects if they are out of date.
pub(crate) fn ensure(toolchain: ToolchainArgs) -> Result<Objects> {
    run(&Args { toolchain, force: false, stack: false, save: false })
}

pub(crate) fn run(args: &Args) -> Result<Objects> {
    let objects = build(args)?;
    if args.save {
        saved::write(&fs::read(objects.dir.join(format!("{AGENT_OBJECT}.o")))?, &objects.made_of)?;
    }
    if args.stack {
        for chain in stack::deepest(&fs::read(objects.dir.join(format!("{AGENT_OBJECT}.o")))?)? {
            println!("{chain}");
        }
    }
    Ok(objects)
}

fn build(args: &Args) -> Result<Objects> {
    let tools = setup::ensure(&[Need::Toolchain, Need::Linker], args.toolchain)?;
    let flags = rustflags(&tools.linker()?.path);
    let dir = paths::bpf_objects();
    let stamp = dir.join("stamp");

    let mut inputs = saved::sources()?;
    inputs.value("rustc", &format!("{:?} {}", tools.toolchain()?.kind, tools.toolchain()?.version));
    inputs.value("bpf-linker", &tools.linker()?.version);
    let tool = if strip::has_tool() { "installed" } else { "missing" };
    inputs.value("llvm-objcopy", tool);
    let made_of = inputs.clone();
    inputs.value("flags", &flags.join(" "));

    let old = fs::read_to_string(&stamp).ok().map(|text| Fingerprint::from_text(&text));
    let why = match old {
        _ if args.force => Some("forced".to_owned()),
        None => Some("not compiled yet".to_owned()),
        Some(old) => with_objects(&inputs, &dir)?.difference(&old),
    };
    let Some(why) = why else {
        note(&format!("eBPF programs are up to date: {}", paths::shown(&dir)));
        return Ok(Objects { dir, made_of });
    };

    let step = Step::start("compiling the eBPF programs", &why);
    let mut build = bpf_cargo(&tools, "build")?;
    build.args(["--release", "--bins"]);
    if stderr().is_terminal() {
        build.env("CARGO_TERM_COLOR", "always");
    }
    let output = child::hidden(&mut build, "compiling the eBPF programs", "build-ebpf")?;
    if output.contains("warning") {
        eprintln!("{}", output.trim_end());
    }
    fs::create_dir_all(&dir).with_context(|| format!("failed to create {}", dir.display()))?;
    let mut made = Vec::new();
    for name in OBJECTS {
        let from = paths::bpf_build().join(BPF_TARGET).join("release").join(name);
        let to = dir.join(format!("{name}.o"));
        let mut object = strip::stripped(&from)?;
        lookups::share(&mut object)?;
        if *name == AGENT_OBJECT {
            stack::check(&object)?;
        }
        let bytes = write_if_different(&object, &to)?;
        made.push(format!("{} {}", paths::shown(&to), size(bytes)));
    }
    replace(&stamp, with_objects(&inputs, &dir)?.to_text().as_bytes())?;
    step.done(&made.join(", "));
    Ok(Objects { dir, made_of })
}

/// A cargo command for the eBPF workspace, with its flags and environment.
pub(crate) fn bpf_cargo(tools: &setup::Tools, command: &str) -> Result<Command> {
    bpf_cargo_in(tools, command, &paths::bpf_workspace(), &paths::bpf_build())
}

/// Like [`bpf_cargo`], for a copy of the workspace.
pub(crate) fn bpf_cargo_in(
    tools: &setup::Tools,
    command: &str,
    workspace: &Path,
    build: &Path,
) -> Result<Command> {
    let toolchain = tools.toolchain()?;
    let mut cargo = child::foreign(&toolchain.cargo);
    cargo
        .arg(command)
        .args(["--target", BPF_TARGET])
        .arg("--target-dir")
        .arg(build)
        .current_dir(workspace)
        .env("RUSTC", &toolchain.rustc)
        .env("CARGO_ENCODED_RUSTFLAGS", rustflags(&tools.linker()?.path).join("\x1f"));
    match toolchain.kind {
        // aya-ebpf uses one feature of nightly; this unlocks it for that crate alone.
        Kind::Prebuilt => cargo.env("RUSTC_BOOTSTRAP", "aya_ebpf"),
        Kind::Nightly => cargo.args(["-Z", "build-std=core"]),
    };
    Ok(cargo)
}

fn rustflags(linker: &Path) -> Vec<String> {
    let mut flags = vec![
        format!("-Clinker={}", linker.display()),
        // BTF of the maps is made from the debug information.
        "-Cdebuginfo=2".to_owned(),
        format!("-Ctarget-cpu={CPU}"),
        format!("--cfg=bpf_target_arch=\"{ARCH}\""),
    ];
    flags.extend(LINK_ARGS.iter().map(|arg| format!("-Clink-arg={arg}")));
    // BTF strings contain source paths.
    flags.extend(build::remap_path_flags());
    flags
}

/// Adds the objects to the fingerprint, so that a corrupt or missing one triggers a rebuild.
fn with_objects(inputs: &Fingerprint, dir: &Path) -> Result<Fingerprint> {
    let mut print = inputs.clone();
    for name in OBJECTS {
        let object = dir.join(format!("{name}.o"));
        print.file(&paths::shown(&object), &object)?;
    }
    Ok(print)
}

/// Skips the write if the content is unchanged, to avoid rebuilding dependants.
fn write_if_different(new: &[u8], to: &Path) -> Result<u64> {
    if fs::read(to).ok().as_deref() != Some(new) {
        replace(to, new)?;
    }
    Ok(new.len() as u64)
}

/// Replaces a file atomically.
fn replace(path: &Path, content: &[u8]) -> Result<()> {
    let half = path.with_extension("new");
    fs::write(&half, content)
        .and_then(|()| fs::rename(&half, path))
        .with_context(|| format!("failed to write {}", path.display()))
}
